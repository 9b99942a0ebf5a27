import java.lang.reflect.Field;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.common.BrokerConfig;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageDecoder;
import org.apache.rocketmq.common.message.MessageExtBrokerInner;
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.remoting.netty.NettyServerConfig;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.config.MessageStoreConfig;
import org.apache.rocketmq.store.ha.DefaultHAService;

/**
 * Runs a broker on loopback, without a name server, in the directory args[0]. Writes numbered messages, every tenth with a
 * one-second delay, and advances the group "reader", until a line arrives on stdin.
 */
public class LiveBroker {
    static final String LOOPBACK = "127.0.0.1";

    public static void main(String[] args) throws Exception {
        Thread.currentThread().setUncaughtExceptionHandler((thread, failure) -> {
            failure.printStackTrace();
            System.exit(1);
        });
        BrokerController broker = start(args[0]);
        broker.getTopicConfigManager().updateTopicConfig(new TopicConfig("Live", 2, 2, 6));
        int sent = 0;
        while (System.in.available() == 0) {
            put(broker, sent++);
            if (sent % 50 == 0) {
                commitOffset(broker);
            }
            if (sent == 100) {
                System.out.println("WRITING");
            }
            Thread.sleep(10);
        }
        System.out.println("COMMITTED " + commitOffset(broker));
        broker.shutdown();
        System.out.println("SENT " + sent);
        System.exit(0);
    }

    static BrokerController start(String directory) throws Exception {
        BrokerConfig config = new BrokerConfig();
        config.setBrokerName("broker-a");
        config.setBrokerIP1(LOOPBACK);
        config.setBrokerIP2(LOOPBACK);
        config.setNamesrvAddr(null);
        config.setFetchNamesrvAddrByAddressServer(false);
        NettyServerConfig server = new NettyServerConfig();
        server.setBindAddress(LOOPBACK);
        server.setListenPort(0);
        MessageStoreConfig store = new MessageStoreConfig();
        store.setStorePathRootDir(directory);
        store.setMappedFileSizeCommitLog(256 * 1024);
        store.setMappedFileSizeConsumeQueue(6000);
        store.setMaxHashSlotNum(1000);
        store.setMaxIndexNum(100_000);
        store.setCleanFileForciblyEnable(false);
        BrokerController broker = new BrokerController(config, server, new NettyClientConfig(), store);
        if (!broker.initialize()) {
            throw new IllegalStateException("the broker did not initialize");
        }
        // The replication service has no bind address setting and would listen on all interfaces.
        Field replication = DefaultMessageStore.class.getDeclaredField("haService");
        replication.setAccessible(true);
        replication.set(broker.getMessageStore(), new DefaultHAService() {
            @Override public void start() {}
            @Override public void shutdown() {}
        });
        broker.start();
        return broker;
    }

    static long commitOffset(BrokerController broker) throws Exception {
        long offset = broker.getMessageStore().getMaxOffsetInQueue("Live", 1);
        broker.getConsumerOffsetManager().commitOffset(LOOPBACK, "reader", "Live", 1, offset);
        broker.getConsumerOffsetManager().persist();
        return offset;
    }

    static void put(BrokerController broker, int number) {
        MessageExtBrokerInner message = new MessageExtBrokerInner();
        message.setTopic("Live");
        message.setQueueId(number % 2);
        message.setBody(Integer.toString(number).getBytes(StandardCharsets.UTF_8));
        message.setBornTimestamp(System.currentTimeMillis());
        message.setBornHost(new InetSocketAddress(LOOPBACK, 1));
        message.setStoreHost(broker.getStoreHost());
        MessageAccessor.putProperty(message, "UNIQ_KEY", "key-" + number);
        if (number % 10 == 0) {
            message.setDelayTimeLevel(1);
        }
        message.setPropertiesString(MessageDecoder.messageProperties2String(message.getProperties()));
        if (!broker.getMessageStore().putMessage(message).isOk()) {
            throw new IllegalStateException("the broker rejected message " + number);
        }
    }
}
