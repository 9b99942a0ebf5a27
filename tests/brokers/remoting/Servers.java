import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import io.netty.bootstrap.ServerBootstrap;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.lang.reflect.Field;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.Properties;
import java.util.TreeMap;
import java.util.function.BooleanSupplier;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.common.BrokerConfig;
import org.apache.rocketmq.common.MQVersion;
import org.apache.rocketmq.common.MixAll;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.namesrv.NamesrvController;
import org.apache.rocketmq.remoting.netty.NettyRemotingServer;
import org.apache.rocketmq.remoting.netty.NettyServerConfig;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.store.config.MessageStoreConfig;

/**
 * The version-independent part of a test cluster. It reads one JSON command per line from stdin and prints one reply.
 * A command that starts or stops a broker, or creates a topic, replies only when the name server's routes show the change.
 * Every listener binds to 127.0.0.1, and every address that is advertised or dialled is on it.
 */
public abstract class Servers {
    static final String LOOPBACK = "127.0.0.1";

    final JSONObject options;
    final Map<String, BrokerController> brokers = new TreeMap<>();
    NamesrvController namesrv;

    Servers(String json) {
        options = JSON.parseObject(json);
    }

    abstract void startServers() throws Exception;

    abstract BrokerController startBroker(String name) throws Exception;

    abstract void deleteTopic(BrokerController broker, String topic) throws Exception;

    int port(String name) {
        return options.getJSONObject("ports").getIntValue(name);
    }

    String namesrv() {
        return LOOPBACK + ":" + port("namesrv");
    }

    /** The test's own entries of a broker's broker.conf. */
    Properties settings(String name) {
        Properties settings = new Properties();
        JSONObject given = options.getJSONObject("settings").getJSONObject(name);
        if (given != null) {
            given.forEach((key, value) -> settings.setProperty(key, value.toString()));
        }
        return settings;
    }

    TopicConfig topicConfig(JSONObject command) {
        int queues = command.getIntValue("queues");
        return new TopicConfig(command.getString("topic"), queues, queues, 6);
    }

    NettyServerConfig serverConfig(String name) {
        NettyServerConfig config = new NettyServerConfig();
        config.setListenPort(port(name));
        return config;
    }

    BrokerConfig brokerConfig(String name) {
        BrokerConfig config = new BrokerConfig();
        config.setBrokerName(name);
        config.setBrokerIP1(LOOPBACK);
        config.setBrokerIP2(LOOPBACK);
        config.setNamesrvAddr(namesrv());
        config.setFetchNamesrvAddrByAddressServer(false);
        config.setAutoCreateTopicEnable(false);
        config.setBrokerFastFailureEnable(false);
        MixAll.properties2Object(settings(name), config);
        return config;
    }

    MessageStoreConfig storeConfig(String name) {
        MessageStoreConfig config = new MessageStoreConfig();
        config.setStorePathRootDir(options.getString("directory") + "/" + name);
        config.setMappedFileSizeCommitLog(64 * 1024 * 1024);
        config.setMaxHashSlotNum(10_000);
        config.setMaxIndexNum(1_000_000);
        config.setCleanFileForciblyEnable(false);
        config.setOsPageCacheBusyTimeOutMills(60_000);
        MixAll.properties2Object(settings(name), config);
        return config;
    }

    /** Makes a server that has not started bind to loopback. RocketMQ 4 and the proxy have no setting for that. */
    static void confine(Object server, int port) throws Exception {
        field(NettyRemotingServer.class, "serverBootstrap").set(server, new ServerBootstrap() {
            @Override public ServerBootstrap localAddress(SocketAddress ignored) {
                return super.localAddress(new InetSocketAddress(LOOPBACK, port));
            }
        });
    }

    static Field field(Class<?> owner, String name) throws Exception {
        Field field = owner.getDeclaredField(name);
        field.setAccessible(true);
        return field;
    }

    static void await(String description, BooleanSupplier condition) {
        for (int waits = 0; !condition.getAsBoolean(); waits++) {
            if (waits == 600) {
                throw new IllegalStateException("timed out waiting for " + description);
            }
            try {
                Thread.sleep(100);
            } catch (InterruptedException interrupted) {
                throw new IllegalStateException(interrupted);
            }
        }
    }

    /** Whether the name server has the broker's address. Every broker has a topic of its own name. */
    boolean isListed(BrokerController broker) {
        var route = namesrv.getRouteInfoManager().pickupTopicRouteData(broker.getBrokerConfig().getBrokerName());
        return route != null
            && route.getBrokerDatas().stream().anyMatch(each -> each.getBrokerAddrs().containsValue(broker.getBrokerAddr()));
    }

    boolean isRouted(BrokerController broker, TopicConfig topic) {
        var route = namesrv.getRouteInfoManager().pickupTopicRouteData(topic.getTopicName());
        return route != null && route.getQueueDatas().stream().anyMatch(each ->
            each.getBrokerName().equals(broker.getBrokerConfig().getBrokerName())
                && each.getWriteQueueNums() == topic.getWriteQueueNums()
                && each.getPerm() == topic.getPerm());
    }

    /**
     * Registers a broker until the name server lists it, and a master's topics too. RocketMQ 5 silently skips a registration
     * until a background scan has found the name server, so the one in BrokerController.start may do nothing.
     */
    void register(BrokerController broker) {
        await("the routes of " + broker.getBrokerAddr(), () -> {
            broker.registerBrokerAll(true, false, true);
            var topics = broker.getTopicConfigManager().getTopicConfigTable().values();
            return isListed(broker)
                && (broker.getBrokerConfig().getBrokerId() != 0 || topics.stream().allMatch(each -> isRouted(broker, each)));
        });
    }

    void awaitUnlisted(BrokerController broker) {
        await("the removal of " + broker.getBrokerAddr(), () -> !isListed(broker));
    }

    void start(String name) throws Exception {
        brokers.put(name, startBroker(name));
        register(brokers.get(name));
    }

    void serve() {
        PrintStream out = new PrintStream(System.out, true, StandardCharsets.UTF_8);
        // RocketMQ 4.8 logs to stdout, which is only read for a reply. Once that pipe was full, the servers would block.
        System.setOut(System.err);
        // As in BrokerStartup. Without a version, the name server expects the format of RocketMQ 3.0, and finds no topics.
        System.setProperty(RemotingCommand.REMOTING_VERSION_KEY, Integer.toString(MQVersion.CURRENT_VERSION));
        try {
            startServers();
            for (String name : options.getJSONArray("brokers").toJavaList(String.class)) {
                start(name);
            }
            Client client = new Client(namesrv());
            out.println("REPLY null");
            BufferedReader in = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
            for (String line; (line = in.readLine()) != null; ) {
                try {
                    out.println("REPLY " + JSON.toJSONString(execute(client, JSON.parseObject(line))));
                } catch (Exception failure) {
                    failure.printStackTrace();
                    out.println("FAILED " + failure);
                }
            }
        } catch (Throwable failure) {
            failure.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }

    Object execute(Client client, JSONObject command) throws Exception {
        String topic = command.getString("topic"), name = command.getString("broker");
        switch (command.getString("do")) {
            case "create":
                for (BrokerController broker : brokers.values()) {
                    // Excludes a periodic registration, which could send the old topics with the new data version.
                    synchronized (broker) {
                        broker.getTopicConfigManager().updateTopicConfig(topicConfig(command));
                    }
                    register(broker);
                }
                return null;
            case "delete":
                for (BrokerController broker : brokers.values()) {
                    deleteTopic(broker, topic);
                }
                return null;
            case "register":
                brokers.values().forEach(this::register);
                return null;
            case "stop":
                brokers.get(name).shutdown();
                awaitUnlisted(brokers.remove(name));
                return null;
            case "start":
                start(name);
                return null;
            case "group_offset":
                return brokers.get(name).getConsumerOffsetManager()
                    .queryOffset(command.getString("group"), topic, command.getIntValue("queue"));
            default:
                Object reply = client.execute(command);
                for (BrokerController broker : brokers.values()) {
                    while (broker.getMessageStore().dispatchBehindBytes() > 0) {
                        Thread.sleep(5);
                    }
                }
                return reply;
        }
    }
}
