# Bash reads this file, as BASH_ENV, before each of Spark's launch scripts.
#
# Spark always adds the JDK's incubating vector module, and the JVM then prints a warning that no option turns off. Only
# MLlib's linear algebra uses the module, so remove it from the java command. To keep it, add the same option to
# spark.driver.extraJavaOptions.
#
# Spark also lists one jar twice, by name and through jars/*. Java 21 drops the second entry when it writes a class archive
# but not when it checks one, and so rejects its own archive.

if [[ -f ${USER_BASH_ENV:-} ]]; then source "$USER_BASH_ENV"; fi

if [[ $0 == */spark-class ]]; then
    # Print a class path with its wildcards expanded in directory order, as Java does, and each entry once.
    distinct_class_path() {
        local entry entries
        IFS=: read -ra entries <<<"$1"
        for entry in "${entries[@]}"; do
            if [[ $entry == */'*' ]]; then
                ls -f "${entry%'*'}" 2>/dev/null | DIRECTORY=${entry%'*'} awk '/\.(jar|JAR)$/ {print ENVIRON["DIRECTORY"] $0}'
            else
                printf '%s\n' "$entry"
            fi
        done | awk '!seen[$0]++' | paste -sd: -
    }

    # spark-class ends with `exec java ...`.
    exec() {
        local word words=() removed= previous=
        for word in "$@"; do
            if [[ $previous == -cp && $* == *-XX:*Archive* ]]; then word=$(distinct_class_path "$word"); fi
            previous=$word
            if [[ $word == --add-modules=jdk.incubator.vector && -z $removed ]]; then removed=yes; else words+=("$word"); fi
        done
        if [[ -n ${USER_BASH_ENV:-} ]]; then BASH_ENV=$USER_BASH_ENV; else unset BASH_ENV; fi
        unset USER_BASH_ENV
        builtin exec "${words[@]}"
    }
fi
