import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.common.BrokerConfig;
import org.apache.rocketmq.common.namesrv.NamesrvConfig;
import org.apache.rocketmq.namesrv.NamesrvController;
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.ha.HAService;

/** RocketMQ 4: a name server and brokers with ACL 1.0. */
public class Cluster extends Servers {
    static final String ACCOUNTS = """
        accounts:
          - {accessKey: administrator, secretKey: admin-secret, admin: true, defaultTopicPerm: PUB|SUB, defaultGroupPerm: SUB}
          - {accessKey: subscriber, secretKey: subscriber-secret, admin: false, defaultTopicPerm: SUB, defaultGroupPerm: SUB}
        """;

    Cluster(String json) {
        super(json);
    }

    public static void main(String[] args) {
        new Cluster(args[0]).serve();
    }

    @Override void startServers() throws Exception {
        Path conf = Files.createDirectories(Path.of(options.getString("directory"), "conf"));
        Files.writeString(conf.resolve("plain_acl.yml"), ACCOUNTS);
        namesrv = new NamesrvController(new NamesrvConfig(), serverConfig("namesrv"));
        namesrv.initialize();
        confine(namesrv.getRemotingServer(), port("namesrv"));
        namesrv.getRemotingServer().start();
    }

    @Override BrokerController startBroker(String name) throws Exception {
        BrokerConfig config = brokerConfig(name);
        config.setAclEnable(true);
        BrokerController broker = new BrokerController(config, serverConfig(name), new NettyClientConfig(), storeConfig(name));
        if (!broker.initialize()) {
            throw new IllegalStateException("the broker did not initialize");
        }
        confine(broker.getRemotingServer(), port(name));
        confine(field(BrokerController.class, "fastRemotingServer").get(broker), 0);
        // The replication service has no bind address setting and would listen on all interfaces.
        DefaultMessageStore store = (DefaultMessageStore) broker.getMessageStore();
        field(DefaultMessageStore.class, "haService").set(store, new HAService(store) {
            @Override public void start() {}
            @Override public void shutdown() {}
        });
        broker.start();
        return broker;
    }

    @Override void deleteTopic(BrokerController broker, String topic) {
        broker.getTopicConfigManager().deleteTopicConfig(topic);
        broker.getMessageStore().cleanUnusedTopic(broker.getTopicConfigManager().getTopicConfigTable().keySet());
    }
}
