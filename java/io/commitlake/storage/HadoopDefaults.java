package io.commitlake.storage;

import java.io.IOException;
import java.util.Arrays;
import java.util.Map;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.io.DataInputBuffer;
import org.apache.hadoop.io.DataOutputBuffer;
import org.apache.hadoop.io.Text;
import org.apache.hadoop.io.WritableUtils;
import org.apache.hadoop.mapred.JobConf;

/** Makes a Hadoop configuration cheaper to serialize, which Spark does for every scan and write. */
public final class HadoopDefaults {
  private HadoopDefaults() {}

  /**
   * Forgets which file each of about 1,000 defaults came from, because Hadoop gzips those names one by one.
   *
   * <p>Half of them are YARN's, and are dropped unless a value refers to them. The others stay, but then override any site
   * file that is loaded later. No other thread may use the configuration.
   */
  public static void shrink(Configuration conf) throws IOException {
    new JobConf(false); // Loads the remaining defaults, as the first write would.
    StringBuilder values = new StringBuilder();
    conf.forEach(setting -> values.append(setting.getValue()));
    for (Map.Entry<String, String> setting : conf) {
      boolean isOfYarn = Arrays.equals(conf.getPropertySources(setting.getKey()), new String[] {"yarn-default.xml"});
      if (isOfYarn && values.indexOf("${" + setting.getKey()) < 0) {
        conf.unset(setting.getKey());
      }
    }
    DataOutputBuffer out = new DataOutputBuffer();
    WritableUtils.writeVInt(out, conf.size());
    for (Map.Entry<String, String> setting : conf) {
      String[] sources = conf.getPropertySources(setting.getKey());
      boolean isDefault = sources == null || sources.length == 1 && sources[0].endsWith("-default.xml");
      Text.writeString(out, setting.getKey());
      Text.writeString(out, setting.getValue());
      WritableUtils.writeCompressedStringArray(out, isDefault ? new String[0] : sources);
    }
    DataInputBuffer in = new DataInputBuffer();
    in.reset(out.getData(), out.getLength());
    conf.readFields(in);
  }
}
