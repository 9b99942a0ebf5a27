package io.commitlake.storage;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.FileNotFoundException;
import java.io.IOException;
import java.util.Iterator;
import java.util.Optional;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.hdfs.DistributedFileSystem;
import org.apache.hadoop.hdfs.protocol.DirectoryListing;
import org.apache.hadoop.hdfs.protocol.HdfsFileStatus;

/** Lists an HDFS directory with the NameNode's own paging, but starts at a given name. */
final class HdfsListing implements LogListing.Source {
  private final DistributedFileSystem hdfs;
  private final Path directory;
  private final String first;
  private DirectoryListing page;
  private int index;

  private HdfsListing(DistributedFileSystem hdfs, Path first) throws IOException {
    this.hdfs = hdfs;
    this.first = first.getName();
    directory = first.getParent();
    // A page starts after the given name, and a prefix of a name sorts before it.
    fetchAfter(this.first.substring(0, this.first.length() - 1).getBytes(UTF_8));
  }

  /** The result is empty for other file systems, including subclasses, which may remap paths. */
  static Optional<Iterator<FileStatus>> from(FileSystem fs, Path first) throws IOException {
    if (fs.getClass() != DistributedFileSystem.class) {
      return Optional.empty();
    }
    return Optional.of(LogListing.lazily(new HdfsListing((DistributedFileSystem) fs, first)));
  }

  @Override
  public FileStatus next() throws IOException {
    while (index < page.getPartialListing().length || page.hasMore()) {
      if (index == page.getPartialListing().length) {
        fetchAfter(page.getLastName());
        continue;
      }
      HdfsFileStatus file = page.getPartialListing()[index++];
      if (file.getLocalName().compareTo(first) >= 0) {
        return file.makeQualified(hdfs.getUri(), directory);
      }
    }
    return null;
  }

  private void fetchAfter(byte[] name) throws IOException {
    page = hdfs.getClient().listPaths(directory.toUri().getPath(), name);
    index = 0;
    if (page == null) {
      throw new FileNotFoundException("File " + directory + " does not exist.");
    }
  }
}
