import com.fasterxml.jackson.databind.*;
import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.io.*;
import java.nio.charset.StandardCharsets;
import java.util.*;

/** Debezium's embedded engine, driven by the commands of connectors.py. Queues are chosen as by Debezium Server's RocketMQ sink. */
public class DebeziumFeed {
    static final ObjectMapper JSON = new ObjectMapper();
    static final PrintStream OUT = new PrintStream(new FileOutputStream(FileDescriptor.out), true, StandardCharsets.UTF_8);

    static volatile boolean holding;
    static long sends;
    static DebeziumEngine<ChangeEvent<String, String>> engine;
    static Thread runner;

    public static void main(String[] args) throws Exception {
        System.setOut(System.err);
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = in.readLine()) != null; OUT.println("{}")) {
            JsonNode command = JSON.readTree(line);
            switch (command.get("do").asText()) {
                case "start" -> start(command.get("settings"));
                case "hold" -> holding = true;
                case "stop" -> { if (runner.isAlive()) engine.close(); runner.join(); }
                default -> throw new IllegalArgumentException(line);
            }
        }
        System.exit(0);
    }

    static void start(JsonNode settings) {
        Properties properties = new Properties();
        settings.fieldNames().forEachRemaining(name -> properties.put(name, settings.get(name).asText()));
        holding = false;
        engine = DebeziumEngine.create(Json.class).using(properties).notifying((records, committer) -> {
            boolean acknowledges = !holding;
            sends++;
            for (ChangeEvent<String, String> each : records) {
                // RocketMQ rejects the empty body of a tombstone.
                if (each.value() != null) {
                    send("topics", 0, each);
                    send("topics-by-key", Math.abs(Objects.hashCode(each.key()) % 4), each);
                }
                if (acknowledges) committer.markProcessed(each);
            }
            if (acknowledges) committer.markBatchFinished();
        }).build();
        runner = new Thread(engine);
        runner.start();
    }

    static void send(String routing, int queue, ChangeEvent<String, String> record) {
        OUT.println(JSON.createObjectNode().put("routing", routing).put("topic", record.destination().replace('.', '_'))
            .put("queue", queue).put("batch", sends).put("sent_ms", System.currentTimeMillis())
            .put("body", record.value()).put("key", record.key()));
    }
}
