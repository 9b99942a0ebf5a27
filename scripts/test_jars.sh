#!/usr/bin/env bash
# scripts/test_jars.sh NAME POM: download a POM's dependencies to .setup/NAME and verify them against scripts/NAME.sha256.
# Idempotent. Run by tests/prerequisites.py, `make prepare-slow` and `make databases`.
#
#   broker    a complete RocketMQ broker, for the live import test: tests/brokers/import_store/pom.xml
#   canal     Canal's parser and routing, for the live runs of change feeds: tests/databases/canal/pom.xml
#   canal-producer  the same with its RocketMQ producer, for the gateway: tests/databases/canal-producer/pom.xml
#   cluster4  RocketMQ 4 servers, for the archive and publish tests: tests/brokers/remoting/cluster4/pom.xml
#   cluster48 the same for RocketMQ 4.8, whose routes are not valid JSON: tests/brokers/remoting/cluster48/pom.xml
#   cluster5  the same for RocketMQ 5, with the proxy: tests/brokers/remoting/cluster5/pom.xml
#   debezium  Debezium's engine and connectors, for the same runs: tests/databases/debezium/pom.xml
#   hdfs      Hadoop's minicluster, for the HDFS and YARN tests: tests/scenarios/pom.xml
#   kafka     a Kafka broker, for the benchmark against Paimon: benchmarks/peer/kafka/pom.xml
#   paimon    Paimon and Flink, for the same benchmark: benchmarks/peer/paimon/pom.xml
#   rocketmq  RocketMQ's message store, for the tests that open an export: tests/brokers/export_store/pom.xml
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

name=$1 pom=$2
folder=.setup/$name

jars_match_lock() { [ -d "$folder" ] && (cd "$folder" && sha256 --check --status "../../scripts/$name.sha256"); }

sha256() { if command -v sha256sum >/dev/null; then sha256sum "$@"; else shasum -a 256 "$@"; fi; }

jars_match_lock && exit 0
if ! command -v mvn >/dev/null; then
    echo "error: the jars of $name need Maven (mvn); install it (Debian: apt-get install maven)" >&2
    exit 1
fi
echo "$name: fetching the jars (tens of megabytes)" >&2
rm -rf "$folder" && mkdir -p "$folder"
mvn --quiet --batch-mode --strict-checksums -f "$pom" org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies \
    -DincludeScope=runtime -DoutputDirectory="$PWD/$folder" >"$folder.log" 2>&1 || {
    tail -20 "$folder.log" >&2
    echo "error: cannot download the dependencies of $pom; see Maven's output above" >&2
    exit 1
}
jars_match_lock || {
    echo "error: the jars in $folder do not match scripts/$name.sha256" >&2
    exit 1
}
