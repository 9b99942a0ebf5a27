# Bash reads this file, as BASH_ENV, before each of Spark's launch scripts.
#
# Spark always adds the JDK's incubating vector module, and the JVM then prints a warning that no option turns off. Only
# MLlib's linear algebra uses the module, so remove it from the java command. To keep it, add the same option to
# spark.driver.extraJavaOptions.

if [[ -f ${USER_BASH_ENV:-} ]]; then source "$USER_BASH_ENV"; fi

if [[ $0 == */spark-class ]]; then
    # spark-class ends with `exec java ...`.
    exec() {
        local word words=() removed=
        for word in "$@"; do
            if [[ $word == --add-modules=jdk.incubator.vector && -z $removed ]]; then removed=yes; else words+=("$word"); fi
        done
        if [[ -n ${USER_BASH_ENV:-} ]]; then BASH_ENV=$USER_BASH_ENV; else unset BASH_ENV; fi
        unset USER_BASH_ENV
        builtin exec "${words[@]}"
    }
fi
