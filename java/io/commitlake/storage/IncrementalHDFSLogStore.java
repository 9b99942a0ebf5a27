package io.commitlake.storage;

import io.delta.storage.HDFSLogStore;
import java.io.IOException;
import java.util.Iterator;
import java.util.Optional;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.Path;

/** Writes like Delta's HDFSLogStore, but finds the newest version at the cost of recent commits. */
public class IncrementalHDFSLogStore extends HDFSLogStore {
  public IncrementalHDFSLogStore(Configuration conf) {
    super(conf);
  }

  @Override
  public Iterator<FileStatus> listFrom(Path path, Configuration conf) throws IOException {
    Optional<Iterator<FileStatus>> files = LogListing.from(path, conf);
    return files.isPresent() ? files.get() : super.listFrom(path, conf);
  }
}
