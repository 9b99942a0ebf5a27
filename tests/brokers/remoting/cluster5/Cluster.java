import com.alibaba.fastjson.JSONObject;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import org.apache.rocketmq.auth.authentication.model.User;
import org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider;
import org.apache.rocketmq.auth.authorization.enums.Decision;
import org.apache.rocketmq.auth.authorization.model.Acl;
import org.apache.rocketmq.auth.authorization.model.Resource;
import org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider;
import org.apache.rocketmq.auth.config.AuthConfig;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.broker.slave.SlaveSynchronize;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.action.Action;
import org.apache.rocketmq.common.namesrv.NamesrvConfig;
import org.apache.rocketmq.namesrv.NamesrvController;
import org.apache.rocketmq.proxy.auth.ProxyAuthenticationMetadataProvider;
import org.apache.rocketmq.proxy.auth.ProxyAuthorizationMetadataProvider;
import org.apache.rocketmq.proxy.config.Configuration;
import org.apache.rocketmq.proxy.config.ConfigurationManager;
import org.apache.rocketmq.proxy.processor.DefaultMessagingProcessor;
import org.apache.rocketmq.proxy.remoting.RemotingProtocolServer;
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.MessageStore;
import org.apache.rocketmq.store.config.MessageStoreConfig;
import org.apache.rocketmq.store.ha.DefaultHAService;
import org.apache.rocketmq.tieredstore.TieredMessageStore;
import org.apache.rocketmq.tieredstore.core.MessageStoreDispatcher;
import org.apache.rocketmq.tieredstore.file.FlatMessageFile;

/** RocketMQ 5: a name server, brokers with ACL 2.0, and on request the remoting proxy and a gRPC port. */
public class Cluster extends Servers {
    int starts = 0;

    Cluster(String json) {
        super(json);
    }

    public static void main(String[] args) {
        new Cluster(args[0]).serve();
    }

    @Override void startServers() throws Exception {
        namesrv = new NamesrvController(new NamesrvConfig(), serverConfig("namesrv"));
        namesrv.initialize();
        confine(namesrv.getRemotingServer(), port("namesrv"));
        // NamesrvController.start would also aim a client at the machine's outward address.
        namesrv.getRemotingServer().start();
        namesrv.getRouteInfoManager().start();
    }

    void startProxy() throws Exception {
        Path file = Path.of(options.getString("directory"), "proxy.json");
        JSONObject config = new JSONObject()
            .fluentPut("rocketMQClusterName", "DefaultCluster")
            .fluentPut("namesrvAddr", namesrv())
            .fluentPut("localServeAddr", LOOPBACK)
            .fluentPut("remotingAccessAddr", LOOPBACK)
            .fluentPut("remotingListenPort", port("proxy"))
            .fluentPut("enableRemotingLocalProxyGrpc", false)
            .fluentPut("rocketmqMQClientNum", 1)
            .fluentPut("tlsTestModeEnable", false)
            .fluentPut("tlsCertPath", System.getProperty("tls.server.certPath"))
            .fluentPut("tlsKeyPath", System.getProperty("tls.server.keyPath"))
            .fluentPut("authenticationEnabled", true)
            .fluentPut("authorizationEnabled", true)
            .fluentPut("authenticationMetadataProvider", ProxyAuthenticationMetadataProvider.class.getName())
            .fluentPut("authorizationMetadataProvider", ProxyAuthorizationMetadataProvider.class.getName())
            .fluentPut("enableAclRpcHookForClusterMode", true)
            .fluentPut("innerClientAuthenticationCredentials", "{\"accessKey\":\"administrator\",\"secretKey\":\"admin-secret\"}");
        Files.writeString(file, config.toJSONString());
        System.setProperty(Configuration.CONFIG_PATH_PROPERTY, file.toString());
        ConfigurationManager.initEnv();
        ConfigurationManager.intConfig();
        DefaultMessagingProcessor processor = DefaultMessagingProcessor.createForClusterMode();
        processor.start();
        RemotingProtocolServer proxy = new RemotingProtocolServer(processor);
        confine(field(RemotingProtocolServer.class, "defaultRemotingServer").get(proxy), port("proxy"));
        proxy.start();
        // The proxy's own gRPC server has no bind address setting. This is the same library's server.
        NettyServerBuilder.forAddress(new InetSocketAddress(LOOPBACK, port("grpc"))).build().start();
    }

    @Override BrokerController startBroker(String name) throws Exception {
        AuthConfig auth = new AuthConfig();
        // Providers are cached by name and closed on shutdown, so a restart in this process needs a new name.
        auth.setConfigName(name + "-" + starts++);
        auth.setClusterName("DefaultCluster");
        auth.setAuthConfigPath(options.getString("directory") + "/auth-" + auth.getConfigName());
        auth.setAuthenticationEnabled(true);
        auth.setAuthorizationEnabled(true);
        auth.setAuthenticationMetadataProvider(LocalAuthenticationMetadataProvider.class.getName());
        auth.setAuthorizationMetadataProvider(LocalAuthorizationMetadataProvider.class.getName());
        auth.setInitAuthenticationUser("{\"username\":\"administrator\",\"password\":\"admin-secret\"}");
        MessageStoreConfig store = storeConfig(name);
        store.setTimerWheelEnable(false);
        BrokerController broker = new BrokerController(brokerConfig(name), serverConfig(name), new NettyClientConfig(), store, auth) {
            /**
             * The name server only queues the removal. If the connection closed first, it would queue a second one, which could
             * remove the restarted broker. The lock lets a registration in progress finish first.
             */
            @Override protected synchronized void unregisterBrokerAll() {
                super.unregisterBrokerAll();
                awaitUnlisted(this);
            }
        };
        Properties settings = settings(name);
        broker.getConfiguration().registerConfig(settings);
        if (!broker.initialize()) {
            throw new IllegalStateException("the broker did not initialize");
        }
        broker.getAuthenticationMetadataManager().createUser(User.of("subscriber", "subscriber-secret")).join();
        List<Resource> resources = Resource.of(List.of("Topic:*", "Group:*"));
        Acl acl = Acl.of(User.of("subscriber"), resources, List.of(Action.SUB), null, Decision.ALLOW);
        broker.getAuthorizationMetadataManager().createAcl(acl).join();
        confine(broker.getRemotingServer(), port(name));
        confine(broker.getFastRemotingServer(), 0);
        MessageStore local = broker.getMessageStore() instanceof TieredMessageStore tiered
            ? tiered.getDefaultStore()
            : broker.getMessageStore();
        // The replication service has no bind address setting and would listen on all interfaces.
        if (settings.containsKey("brokerRole")) {
            store.setHaListenPort(0);
            field(DefaultMessageStore.class, "haService").set(local, new DefaultHAService() {
                @Override public void start() throws Exception {
                    Object acceptor = acceptSocketService;
                    field(acceptor.getClass().getSuperclass(), "socketAddressListen").set(acceptor, new InetSocketAddress(LOOPBACK, 0));
                    super.start();
                }
            });
            // A slave would copy settings from the port two below its master's, which is not ours.
            field(BrokerController.class, "slaveSynchronize").set(broker, new SlaveSynchronize(broker) {
                @Override public void syncAll() {}
                @Override public void syncTimerCheckPoint() {}
            });
        } else {
            field(DefaultMessageStore.class, "haService").set(local, new DefaultHAService() {
                @Override public void start() {}
                @Override public void shutdown() {}
            });
        }
        broker.start();
        return broker;
    }

    @Override void deleteTopic(BrokerController broker, String topic) {
        broker.getTopicConfigManager().deleteTopicConfig(topic);
        broker.getMessageStore().deleteTopics(new HashSet<>(List.of(topic)));
    }

    @Override TopicConfig topicConfig(JSONObject command) {
        TopicConfig config = super.topicConfig(command);
        Map<String, String> attributes = new HashMap<>();
        if (command.containsKey("attributes")) {
            command.getJSONObject("attributes").forEach((name, value) -> attributes.put("+" + name, (String) value));
        }
        config.setAttributes(attributes);
        return config;
    }

    /** Copies a topic's messages to the tier now, instead of within 30 seconds. Then deletes all local log files but the last. */
    void upload(TieredMessageStore store, String topic) throws Exception {
        MessageStoreDispatcher dispatcher = (MessageStoreDispatcher) field(TieredMessageStore.class, "dispatcher").get(store);
        for (FlatMessageFile file : store.getFlatFileStore().deepCopyFlatFileToList()) {
            if (file.getMessageQueue().getTopic().equals(topic)) {
                long end = store.getDefaultStore().getMaxOffsetInQueue(topic, file.getMessageQueue().getQueueId());
                for (int waits = 0; file.getConsumeQueueCommitOffset() < end && waits < 300; waits++) {
                    dispatcher.doScheduleDispatch(file, true).join();
                    Thread.sleep(100);
                }
            }
        }
        for (int waits = 0; store.getCommitLog().getMinOffset() == 0 && waits < 300; waits++) {
            store.getCommitLog().deleteExpiredFile(0, 0, 0, true);
            Thread.sleep(100);
        }
    }

    @Override Object execute(Client client, JSONObject command) throws Exception {
        String topic = command.getString("topic");
        switch (command.getString("do")) {
            case "start_proxy":
                startProxy();
                return null;
            case "upload":
                upload((TieredMessageStore) brokers.get(command.getString("broker")).getMessageStore(), topic);
                return null;
            case "end_offset":
                return brokers.get(command.getString("broker")).getMessageStore().getMaxOffsetInQueue(topic, 0);
            case "slave_reads":
                brokers.get(command.getString("broker")).getBrokerConfig().setSlaveReadEnable(true);
                return null;
            default:
                return super.execute(client, command);
        }
    }
}
