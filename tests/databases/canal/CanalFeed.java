import com.alibaba.fastjson2.*;
import com.alibaba.otter.canal.connector.core.producer.MQMessageUtils;
import com.alibaba.otter.canal.filter.aviater.AviaterRegexFilter;
import com.alibaba.otter.canal.parse.inbound.mysql.MysqlEventParser;
import com.alibaba.otter.canal.parse.inbound.mysql.tsdb.*;
import com.alibaba.otter.canal.parse.inbound.mysql.tsdb.dao.*;
import com.alibaba.otter.canal.parse.index.MemoryLogPositionManager;
import com.alibaba.otter.canal.parse.support.AuthenticationInfo;
import com.alibaba.otter.canal.protocol.FlatMessage;
import com.alibaba.otter.canal.protocol.Message;
import com.alibaba.otter.canal.protocol.position.*;
import com.alibaba.otter.canal.sink.entry.EntryEventSink;
import com.alibaba.otter.canal.store.memory.MemoryEventStoreWithBuffer;
import com.alibaba.otter.canal.store.model.*;
import java.io.*;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.*;
import java.util.concurrent.*;

/**
 * Canal's parser, table history, store, converter and routing, driven by the commands of connectors.py.
 * The loop that takes and acknowledges batches follows CanalServerWithEmbedded and CanalRocketMQProducer.
 */
public class CanalFeed {
    static final String TOPIC = "canal", ALL = ".*\\..*";
    static final PrintStream OUT = new PrintStream(new FileOutputStream(FileDescriptor.out), true, StandardCharsets.UTF_8);
    static final ThreadPoolExecutor POOL = (ThreadPoolExecutor) Executors.newFixedThreadPool(1);

    // What a Canal server keeps on disk.
    static final List<MetaHistoryDO> history = new CopyOnWriteArrayList<>();
    static final List<MetaSnapshotDO> snapshots = new CopyOnWriteArrayList<>();
    static volatile LogPosition cursor;

    static volatile boolean running, holding, failing;
    static long sends;
    static MysqlEventParser parser;
    static Thread sender;

    public static void main(String[] args) throws Exception {
        System.setOut(System.err);
        ((ch.qos.logback.classic.Logger) org.slf4j.LoggerFactory.getLogger("ROOT")).setLevel(ch.qos.logback.classic.Level.WARN);
        BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = in.readLine()) != null; OUT.println("{}")) {
            JSONObject command = JSON.parseObject(line);
            switch (command.getString("do")) {
                case "start" -> start(command.getJSONObject("settings"));
                case "hold" -> holding = true;
                case "fail" -> failing = true;
                case "stop" -> { parser.stop(); running = false; sender.join(); }
                case "forget" -> { history.clear(); snapshots.clear(); cursor = null; }
                default -> throw new IllegalArgumentException(line);
            }
        }
        System.exit(0);
    }

    static void start(JSONObject settings) {
        MemoryEventStoreWithBuffer store = new MemoryEventStoreWithBuffer(BatchMode.MEMSIZE);
        EntryEventSink sink = new EntryEventSink();
        sink.setEventStore(store);
        MemoryLogPositionManager positions = new MemoryLogPositionManager();
        positions.start();
        if (cursor != null) positions.persistLogPosition("example", cursor);
        parser = new MysqlEventParser();
        parser.setDestination("example");
        parser.setSlaveId(7000);
        parser.setMasterInfo(new AuthenticationInfo(new InetSocketAddress("127.0.0.1", settings.getIntValue("port")), "cdc", "cdc"));
        parser.setMasterPosition(new EntryPosition(settings.getString("file"), 4L, System.currentTimeMillis()));
        parser.setFallbackIntervalInSeconds(settings.getIntValue("fallback_seconds"));
        parser.setConnectionCharset("UTF-8");
        parser.setEventFilter(new AviaterRegexFilter(ALL));
        parser.setEventBlackFilter(new AviaterRegexFilter("mysql\\.slave_.*", false));
        parser.setEventSink(sink);
        parser.setLogPositionManager(positions);
        parser.setParallelThreadSize(2);
        if (settings.getBooleanValue("tsdb")) keepTableHistory();
        store.start();
        sink.start();
        parser.start();
        running = true;
        holding = failing = false;
        sender = new Thread(() -> sendBatches(store));
        sender.start();
    }

    /** Canal's default. Lists stand in for its H2 tables, with the same unique key and queries. */
    static void keepTableHistory() {
        DatabaseTableMeta meta = new DatabaseTableMeta();
        meta.setMetaHistoryDAO(new MetaHistoryDAO() {
            String key(MetaHistoryDO row) { return row.getBinlogMasterId() + " " + row.getBinlogFile() + " " + row.getBinlogOffest(); }
            @Override public Long insert(MetaHistoryDO row) {
                if (history.stream().noneMatch(each -> key(each).equals(key(row)))) history.add(row);
                return 1L;
            }
            @Override public List<MetaHistoryDO> findByTimestamp(String destination, Long from, Long to) {
                return history.stream().filter(each -> from <= each.getBinlogTimestamp() && each.getBinlogTimestamp() <= to)
                    .sorted(Comparator.comparing(MetaHistoryDO::getBinlogTimestamp)).toList();
            }
        });
        meta.setMetaSnapshotDAO(new MetaSnapshotDAO() {
            @Override public Long insert(MetaSnapshotDO row) { snapshots.add(row); return 1L; }
            @Override public MetaSnapshotDO findByTimestamp(String destination, Long time) {
                return snapshots.stream().filter(each -> each.getBinlogTimestamp() < time).reduce((a, b) -> b).orElse(null);
            }
        });
        parser.setTableMetaTSDBFactory(new TableMetaTSDBFactory() {
            @Override public TableMetaTSDB build(String destination, String xml) { return meta; }
            @Override public void destory(String destination) { }
        });
        parser.setTsdbJdbcUrl("");
        parser.setTsdbJdbcUserName("");
        parser.setTsdbJdbcPassword("");
        parser.setEnableTsdb(true);
    }

    static void sendBatches(MemoryEventStoreWithBuffer store) {
        try {
            for (long id = 1; running; ) {
                // The defaults of canal.mq.canalBatchSize and canal.mq.canalGetTimeout.
                Events<Event> events = store.get(null, 50, 100, TimeUnit.MILLISECONDS);
                if (events.getEvents().isEmpty()) continue;
                List<Object> raw = new ArrayList<>();
                for (Event each : events.getEvents()) raw.add(each.getRawEntry());
                Message batch = new Message(id++, true, raw);
                boolean failed = failing;
                sends++;
                send("single", TOPIC, batch, null, failed);
                send("by-table", TOPIC, batch, ALL, failed);
                send("by-key", TOPIC, batch, ALL + ":$pk$", failed);
                MQMessageUtils.messageTopics(batch, TOPIC, ALL).forEach((topic, part) -> {
                    send("topics", topic.replace('.', '_'), part, null, failed);
                    send("topics-by-key", topic.replace('.', '_'), part, ALL + ":$pk$", failed);
                });
                PositionRange<LogPosition> range = events.getPositionRange();
                if (failed) {
                    failing = false;
                    store.rollback();
                } else {
                    if (range.getAck() != null && !holding) cursor = range.getAck();
                    store.ack(range.getEnd(), range.getEndSeq());
                }
            }
        } catch (InterruptedException e) {
            throw new IllegalStateException(e);
        }
    }

    static void send(String routing, String topic, Message batch, String partitionHash, boolean failed) {
        for (FlatMessage flat : MQMessageUtils.messageConverter(MQMessageUtils.buildMessageData(batch, POOL), batch.getId())) {
            FlatMessage[] queues = partitionHash == null ? new FlatMessage[] {flat} : MQMessageUtils.messagePartition(flat, 4, partitionHash, true);
            for (int queue = 0; queue < queues.length; queue++) {
                if (queues[queue] == null) continue;
                String body = new String(JSON.toJSONBytes(queues[queue], JSONWriter.Feature.WriteNulls), StandardCharsets.UTF_8);
                OUT.println(JSON.toJSONString(Map.of("routing", routing, "topic", topic, "queue", queue, "batch", sends,
                    "sent_ms", System.currentTimeMillis(), "body", body, "failed", failed)));
            }
        }
    }
}
