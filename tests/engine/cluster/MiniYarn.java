import java.io.OutputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.hadoop.yarn.conf.YarnConfiguration;
import org.apache.hadoop.yarn.server.MiniYARNCluster;

/** Runs a single-node YARN on loopback until stdin closes. Writes its yarn-site.xml to the directory args[0] when ready. */
public class MiniYarn {
    public static void main(String[] args) throws Exception {
        YarnConfiguration conf = new YarnConfiguration();
        conf.set("yarn.resourcemanager.bind-host", "127.0.0.1");
        conf.set("yarn.nodemanager.bind-host", "127.0.0.1");
        conf.set("yarn.scheduler.capacity.root.queues", "default");
        conf.set("yarn.scheduler.capacity.root.default.capacity", "100");
        conf.set("yarn.scheduler.capacity.maximum-am-resource-percent", "1");
        conf.set("yarn.minicluster.yarn.nodemanager.resource.memory-mb", "8192");
        conf.set("yarn.nodemanager.disk-health-checker.enable", "false");
        conf.set("yarn.nodemanager.log-container-debug-info.enabled", "false");
        conf.set("yarn.nodemanager.env-whitelist", "JAVA_HOME,JDK_JAVA_OPTIONS,PATH,SPARK_LOCAL_IP");

        int status = 1;
        try (MiniYARNCluster cluster = new MiniYARNCluster("yarn", 1, 1, 1)) {
            cluster.init(conf);
            cluster.start();
            if (!cluster.waitForNodeManagersToConnect(60_000)) {
                throw new IllegalStateException("The node manager did not register");
            }
            Path partial = Path.of(args[0], "partial");
            try (OutputStream out = Files.newOutputStream(partial)) {
                cluster.getConfig().writeXml(out);
            }
            Files.move(partial, Path.of(args[0], "yarn-site.xml"));
            System.in.read();
            status = 0;
        } catch (Throwable failure) {
            failure.printStackTrace();
        }
        System.exit(status); // Hadoop leaves non-daemon threads running.
    }
}
