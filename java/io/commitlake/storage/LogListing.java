package io.commitlake.storage;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Iterator;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.regex.Pattern;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;

/**
 * Lists a Delta log from a version on. Hadoop's FileSystem API can only fetch the status of every
 * file in the directory, which holds 30 days of commits.
 */
final class LogListing {
  private static final Pattern VERSIONED = Pattern.compile("0\\d{19}\\..*");

  private LogListing() {}

  /** Yields files in the order of their names, and then null. */
  interface Source {
    FileStatus next() throws IOException;
  }

  /** Tells a listing of a log from one of data files, which VACUUM also asks a LogStore for. */
  static boolean startsAtVersion(Path first) {
    return VERSIONED.matcher(first.getName()).matches();
  }

  /** Lists a log on a local disk or HDFS. The result is empty if Delta must do the listing. */
  static Optional<Iterator<FileStatus>> from(Path first, Configuration conf) throws IOException {
    if (!startsAtVersion(first)) {
      return Optional.empty();
    }
    FileSystem fs = first.getFileSystem(conf);
    Path qualified = fs.makeQualified(first);
    if ("file".equals(qualified.toUri().getScheme())) {
      return LocalListing.from(fs, qualified);
    }
    try {
      return HdfsListing.from(fs, qualified);
    } catch (LinkageError incompatibleClient) {
      return Optional.empty();
    }
  }

  /** Fetches files on demand, because Delta's log cleanup starts at version 0 and stops early. */
  static Iterator<FileStatus> lazily(Source source) {
    return new Iterator<>() {
      private FileStatus fetched;
      private boolean ended;

      @Override
      public boolean hasNext() {
        if (fetched == null && !ended) {
          try {
            fetched = source.next();
          } catch (IOException failure) {
            throw new UncheckedIOException(failure);
          }
          ended = fetched == null;
        }
        return !ended;
      }

      @Override
      public FileStatus next() {
        if (!hasNext()) {
          throw new NoSuchElementException();
        }
        FileStatus file = fetched;
        fetched = null;
        return file;
      }
    };
  }
}
