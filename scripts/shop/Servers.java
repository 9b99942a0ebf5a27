import java.lang.reflect.Field;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.broker.client.ClientHousekeepingService;
import org.apache.rocketmq.common.BrokerConfig;
import org.apache.rocketmq.common.namesrv.NamesrvConfig;
import org.apache.rocketmq.namesrv.NamesrvController;
import org.apache.rocketmq.remoting.netty.NettyClientConfig;
import org.apache.rocketmq.remoting.netty.NettyServerConfig;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.config.MessageStoreConfig;
import org.apache.rocketmq.store.ha.DefaultHAService;

/** A name server and a broker that listen on loopback only and tolerate a clock that jumps ahead. */
class Servers {
    static final String LOOPBACK = "127.0.0.1", BROKER = "broker-a";
    static final int WEEK_MS = 7 * 24 * 3_600_000;

    /** Returns the name server's address. */
    static String startNameServer() throws Exception {
        NamesrvConfig config = new NamesrvConfig();
        config.setScanNotActiveBrokerInterval(WEEK_MS);
        NettyServerConfig server = onLoopback();
        NamesrvController namesrv = new NamesrvController(config, server);
        namesrv.initialize();
        // NamesrvController.start would also aim a client at the machine's outward address.
        namesrv.getRemotingServer().start();
        namesrv.getRouteInfoManager().start();
        return LOOPBACK + ":" + namesrv.getRemotingServer().localListenPort();
    }

    /** Returns a broker that is ready to start. */
    static BrokerController createBroker(String namesrv, String directory) throws Exception {
        BrokerConfig config = new BrokerConfig();
        config.setBrokerName(BROKER);
        config.setBrokerIP1(LOOPBACK);
        config.setBrokerIP2(LOOPBACK);
        config.setNamesrvAddr(namesrv);
        config.setFetchNamesrvAddrByAddressServer(false);
        config.setBrokerFastFailureEnable(false);
        config.setBrokerNotActiveTimeoutMillis(WEEK_MS);
        // The demo checks the last transaction, so the broker must not.
        config.setTransactionCheckInterval(WEEK_MS);
        config.setTransactionOpBatchInterval(20);
        MessageStoreConfig store = new MessageStoreConfig();
        store.setStorePathRootDir(directory);
        store.setMappedFileSizeCommitLog(1024 * 1024);
        store.setMappedFileSizeConsumeQueue(6000);
        store.setMappedFileSizeTimerLog(1024 * 1024);
        store.setMaxHashSlotNum(1000);
        store.setMaxIndexNum(10_000);
        store.setCleanFileForciblyEnable(false);
        store.setOsPageCacheBusyTimeOutMills(WEEK_MS);
        BrokerController broker = new BrokerController(config, onLoopback(), new NettyClientConfig(), store);
        if (!broker.initialize()) {
            throw new IllegalStateException("The broker did not initialize.");
        }
        // The replication service has no bind address setting and would listen on all interfaces.
        field(DefaultMessageStore.class, "haService").set(broker.getMessageStore(), new DefaultHAService() {
            @Override public void start() {}
            @Override public void shutdown() {}
        });
        // After a jump of the clock, this service would disconnect the clients for missing their heartbeats.
        field(BrokerController.class, "clientHousekeepingService").set(broker, new ClientHousekeepingService(broker) {
            @Override public void start() {}
        });
        return broker;
    }

    static NettyServerConfig onLoopback() {
        NettyServerConfig config = new NettyServerConfig();
        config.setBindAddress(LOOPBACK);
        config.setListenPort(0);
        return config;
    }

    static Field field(Class<?> owner, String name) throws Exception {
        Field field = owner.getDeclaredField(name);
        field.setAccessible(true);
        return field;
    }
}
