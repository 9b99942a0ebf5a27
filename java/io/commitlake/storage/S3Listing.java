package io.commitlake.storage;

import java.io.IOException;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.FilterFileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.RemoteIterator;
import org.apache.hadoop.fs.s3a.Constants;
import org.apache.hadoop.fs.s3a.Listing;
import org.apache.hadoop.fs.s3a.S3AFileSystem;
import org.apache.hadoop.fs.s3a.S3AUtils;
import org.apache.hadoop.fs.s3a.S3ListRequest;
import software.amazon.awssdk.services.s3.model.ListObjectsV2Request;

/**
 * Lists a directory from a given key, which Hadoop's FileSystem API cannot do.
 *
 * <p>Delta has such a helper too, but it does not link against Hadoop 3.5.
 */
final class S3Listing {
  private S3Listing() {}

  /**
   * Returns the files in the directory of {@code first} whose keys are not less than its key, in
   * key order. A few earlier files and those of subdirectories may be included.
   *
   * @throws UnsupportedOperationException if the file system is not S3A
   */
  static RemoteIterator<?> from(FileSystem fs, Path first) throws IOException {
    if (fs instanceof FilterFileSystem wrapper) {
      return from(wrapper.getRawFileSystem(), first);
    }
    if (!(fs instanceof S3AFileSystem s3a)) {
      throw new UnsupportedOperationException(fs.getClass().getName());
    }
    String key = s3a.pathToKey(first);
    ListObjectsV2Request request =
        ListObjectsV2Request.builder()
            .bucket(s3a.getBucket())
            .prefix(s3a.pathToKey(first.getParent()) + "/")
            .startAfter(key.substring(0, key.length() - 1))
            .maxKeys(
                s3a.getConf().getInt(Constants.MAX_PAGING_KEYS, Constants.DEFAULT_MAX_PAGING_KEYS))
            .build();
    return s3a.getListing()
        .createFileStatusListingIterator(
            first.getParent(),
            S3ListRequest.v2(request),
            S3AUtils.ACCEPT_ALL,
            new Listing.AcceptAllButSelfAndS3nDirs(first.getParent()),
            s3a.getActiveAuditSpan());
  }
}
