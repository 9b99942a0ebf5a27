import com.alibaba.fastjson.JSONObject;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashSet;
import java.util.List;
import org.apache.rocketmq.auth.authentication.model.User;
import org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider;
import org.apache.rocketmq.auth.authorization.enums.Decision;
import org.apache.rocketmq.auth.authorization.model.Acl;
import org.apache.rocketmq.auth.authorization.model.Resource;
import org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider;
import org.apache.rocketmq.auth.config.AuthConfig;
import org.apache.rocketmq.broker.BrokerController;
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
import org.apache.rocketmq.store.config.MessageStoreConfig;
import org.apache.rocketmq.store.ha.DefaultHAService;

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
        NamesrvController namesrv = new NamesrvController(new NamesrvConfig(), serverConfig("namesrv"));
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
        BrokerController broker =
            new BrokerController(brokerConfig(name), serverConfig(name), new NettyClientConfig(), store, auth);
        if (!broker.initialize()) {
            throw new IllegalStateException("the broker did not initialize");
        }
        broker.getAuthenticationMetadataManager().createUser(User.of("subscriber", "subscriber-secret")).join();
        List<Resource> resources = Resource.of(List.of("Topic:*", "Group:*"));
        Acl acl = Acl.of(User.of("subscriber"), resources, List.of(Action.SUB), null, Decision.ALLOW);
        broker.getAuthorizationMetadataManager().createAcl(acl).join();
        confine(broker.getRemotingServer(), port(name));
        confine(broker.getFastRemotingServer(), 0);
        // The replication service has no bind address setting and would listen on all interfaces.
        field(DefaultMessageStore.class, "haService").set(broker.getMessageStore(), new DefaultHAService() {
            @Override public void start() {}
            @Override public void shutdown() {}
        });
        broker.start();
        return broker;
    }

    @Override void deleteTopic(BrokerController broker, String topic) {
        broker.getTopicConfigManager().deleteTopicConfig(topic);
        broker.getMessageStore().deleteTopics(new HashSet<>(List.of(topic)));
    }

    @Override Object execute(Client client, JSONObject command) throws Exception {
        if (!command.getString("do").equals("start_proxy")) {
            return super.execute(client, command);
        }
        startProxy();
        return null;
    }
}
