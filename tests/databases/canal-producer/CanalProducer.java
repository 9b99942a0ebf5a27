import com.alibaba.otter.canal.connector.core.producer.MQDestination;
import com.alibaba.otter.canal.connector.core.util.Callback;
import com.alibaba.otter.canal.connector.rocketmq.producer.CanalRocketMQProducer;
import com.alibaba.otter.canal.filter.aviater.AviaterRegexFilter;
import com.alibaba.otter.canal.parse.inbound.mysql.MysqlEventParser;
import com.alibaba.otter.canal.parse.index.MemoryLogPositionManager;
import com.alibaba.otter.canal.parse.support.AuthenticationInfo;
import com.alibaba.otter.canal.protocol.Message;
import com.alibaba.otter.canal.protocol.position.*;
import com.alibaba.otter.canal.sink.entry.EntryEventSink;
import com.alibaba.otter.canal.store.memory.MemoryEventStoreWithBuffer;
import com.alibaba.otter.canal.store.model.*;
import java.io.FileReader;
import java.net.InetSocketAddress;
import java.util.*;
import java.util.concurrent.TimeUnit;

/**
 * Canal's parser and its RocketMQ producer, joined as in CanalMQStarter: a batch that fails is sent again.
 * The arguments are a properties file, MySQL's port and its first binlog.
 */
public class CanalProducer {
    public static void main(String[] args) throws Exception {
        ((ch.qos.logback.classic.Logger) org.slf4j.LoggerFactory.getLogger("ROOT")).setLevel(ch.qos.logback.classic.Level.WARN);
        Properties settings = new Properties();
        settings.load(new FileReader(args[0]));
        CanalRocketMQProducer producer = new CanalRocketMQProducer();
        producer.init(settings);
        MQDestination destination = new MQDestination();
        destination.setTopic(settings.getProperty("canal.mq.topic"));
        destination.setPartitionsNum(Integer.valueOf(settings.getProperty("canal.mq.partitionsNum", "1")));
        destination.setPartitionHash(settings.getProperty("canal.mq.partitionHash"));

        MemoryEventStoreWithBuffer store = new MemoryEventStoreWithBuffer(BatchMode.MEMSIZE);
        store.setDdlIsolation(Boolean.parseBoolean(settings.getProperty("canal.instance.get.ddl.isolation")));
        EntryEventSink sink = new EntryEventSink();
        sink.setEventStore(store);
        MemoryLogPositionManager positions = new MemoryLogPositionManager();
        MysqlEventParser parser = new MysqlEventParser();
        parser.setDestination("example");
        parser.setSlaveId(7000);
        parser.setMasterInfo(new AuthenticationInfo(new InetSocketAddress("127.0.0.1", Integer.parseInt(args[1])), "cdc", "cdc"));
        parser.setMasterPosition(new EntryPosition(args[2], 4L, System.currentTimeMillis()));
        parser.setConnectionCharset("UTF-8");
        parser.setEventFilter(new AviaterRegexFilter(settings.getProperty("canal.instance.filter.regex")));
        parser.setEventSink(sink);
        parser.setLogPositionManager(positions);
        parser.setParallelThreadSize(2);
        positions.start();
        store.start();
        sink.start();
        parser.start();

        for (long id = 1; ; ) {
            Events<Event> events = store.get(null, 50, 100, TimeUnit.MILLISECONDS);
            if (events.getEvents().isEmpty()) continue;
            List<Object> raw = new ArrayList<>();
            for (Event each : events.getEvents()) raw.add(each.getRawEntry());
            producer.send(destination, new Message(id++, true, raw), new Callback() {
                @Override public void commit() {
                    PositionRange<LogPosition> range = events.getPositionRange();
                    store.ack(range.getEnd(), range.getEndSeq());
                }

                @Override public void rollback() {
                    store.rollback();
                    System.out.println("a batch has failed");
                }
            });
        }
    }
}
