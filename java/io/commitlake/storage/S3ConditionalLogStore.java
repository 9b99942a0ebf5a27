package io.commitlake.storage;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.delta.storage.S3SingleDriverLogStore;
import java.io.ByteArrayOutputStream;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.io.InputStream;
import java.io.InterruptedIOException;
import java.io.OutputStream;
import java.nio.file.FileAlreadyExistsException;
import java.util.Arrays;
import java.util.Collections;
import java.util.Iterator;
import java.util.Map;
import java.util.WeakHashMap;
import java.util.concurrent.ThreadLocalRandom;
import org.apache.hadoop.conf.Configuration;
import org.apache.hadoop.fs.FSDataOutputStreamBuilder;
import org.apache.hadoop.fs.FileStatus;
import org.apache.hadoop.fs.FileSystem;
import org.apache.hadoop.fs.Path;
import org.apache.hadoop.fs.RemoteIterator;

/**
 * A Delta LogStore for S3 that commits with {@code If-None-Match: *}, so that of several concurrent
 * writers exactly one creates each version.
 *
 * <p>It needs hadoop-aws 3.4.2 or later and a server that enforces the header. Otherwise it behaves
 * like its superclass, which is safe for one driver only; {@link #isAtomic} tells which applies.
 */
public class S3ConditionalLogStore extends S3SingleDriverLogStore {
  private static final String IF_ABSENT = "fs.option.create.conditional.overwrite";
  private static final int ATTEMPTS = 7;
  private static final int PROBE_ROUNDS = 3;
  private static final long FIRST_BACKOFF_MS = 50;

  // S3A's exceptions are matched by name, so that this class loads without hadoop-aws.
  private static final String HTTP_400_OR_409 = "AWSBadRequestException";
  private static final String HTTP_412 = "RemoteFileChangedException";
  private static final String HTTP_501 = "AWSUnsupportedFeatureException";

  /** Probe results by client. Delta creates one LogStore per table, so they are shared. */
  private static final Map<FileSystem, Boolean> ENFORCED =
      Collections.synchronizedMap(new WeakHashMap<>());

  private volatile boolean listsFromKey;

  public S3ConditionalLogStore(Configuration conf) {
    super(conf);
    listsFromKey = conf.getBoolean("delta.enableFastS3AListFrom", true);
  }

  /** Returns whether the Hadoop client can send conditional writes. */
  public boolean hasClientSupport(Path path, Configuration conf) throws IOException {
    return path.getFileSystem(conf).hasPathCapability(path, IF_ABSENT);
  }

  /**
   * Returns whether the server refuses to overwrite {@code probe}. The empty object is left in
   * place, so that later processes need a single request.
   */
  public boolean isAtomic(Path probe, Configuration conf) throws IOException {
    FileSystem fs = probe.getFileSystem(conf);
    Boolean enforced = ENFORCED.get(fs);
    if (enforced == null) {
      enforced = hasClientSupport(probe, conf) && refusesOverwrite(fs, probe);
      ENFORCED.put(fs, enforced);
    }
    return enforced;
  }

  @Override
  public void write(Path path, Iterator<String> actions, Boolean overwrite, Configuration conf)
      throws IOException {
    FileSystem fs = path.getFileSystem(conf);
    Boolean enforced = ENFORCED.get(fs);
    if (overwrite || Boolean.FALSE.equals(enforced) || !hasClientSupport(path, conf)) {
      super.write(path, actions, overwrite, conf);
      return;
    }
    // A server that was never probed may ignore the header.
    if (enforced == null && fs.exists(path)) {
      throw new FileAlreadyExistsException(path.toString());
    }
    ByteArrayOutputStream lines = new ByteArrayOutputStream();
    actions.forEachRemaining(action -> lines.writeBytes((action + "\n").getBytes(UTF_8)));
    byte[] content = lines.toByteArray();
    try {
      putIfAbsent(fs, path, content);
    } catch (IOException failure) {
      // If a reply is lost, the client's retry collides with its own first attempt. Each commit
      // contains a unique txnId, so equal content means that this write succeeded.
      if (!Arrays.equals(content, readBack(fs, path, failure))) {
        throw new FileAlreadyExistsException(path.toString());
      }
    }
  }

  /** Lists with S3's start-after parameter, so that the cost is independent of the log's length. */
  @Override
  public Iterator<FileStatus> listFrom(Path path, Configuration conf) throws IOException {
    // A listing by key has no subdirectories, which VACUUM needs.
    if (listsFromKey && LogListing.startsAtVersion(path)) {
      try {
        FileSystem fs = path.getFileSystem(conf);
        return listFromKey(fs, fs.makeQualified(path));
      } catch (LinkageError | UnsupportedOperationException unavailable) {
        // The file system is not S3A, or is an incompatible release of it.
        listsFromKey = false;
      }
    }
    return super.listFrom(path, conf);
  }

  private static Iterator<FileStatus> listFromKey(FileSystem fs, Path first) throws IOException {
    Path directory = first.getParent();
    RemoteIterator<?> listed = S3Listing.from(fs, first);
    if (!listed.hasNext() && !fs.exists(directory)) {
      throw new FileNotFoundException(directory.toString());
    }
    return LogListing.lazily(
        () -> {
          while (listed.hasNext()) {
            FileStatus file = (FileStatus) listed.next();
            if (directory.equals(file.getPath().getParent())
                && file.getPath().getName().compareTo(first.getName()) >= 0) {
              return file;
            }
          }
          return null;
        });
  }

  /**
   * A 400 can mean that the server rejects the header, but also a KMS error or an expired token. It
   * counts only if it recurs while the same write without the header succeeds.
   */
  private static boolean refusesOverwrite(FileSystem fs, Path probe) throws IOException {
    for (int round = 1; round <= PROBE_ROUNDS; round++) {
      try {
        putIfAbsent(fs, probe, new byte[0]);
        putIfAbsent(fs, probe, new byte[0]);
        return false;
      } catch (IOException failure) {
        if (is(failure, HTTP_412)) {
          return true;
        }
        if (is(failure, HTTP_501)) {
          return false;
        }
        if (!is(failure, HTTP_400_OR_409) || isConflict(failure)) {
          throw failure;
        }
        try {
          fs.create(probe, true).close();
        } catch (IOException unconditional) {
          failure.addSuppressed(unconditional);
          throw failure;
        }
      }
    }
    return false;
  }

  /** S3 answers 409 while another write to the key is in flight, and S3A does not retry that. */
  private static void putIfAbsent(FileSystem fs, Path path, byte[] content) throws IOException {
    for (int attempt = 1; ; attempt++) {
      FSDataOutputStreamBuilder<?, ?> builder = fs.createFile(path);
      try (OutputStream out = builder.must(IF_ABSENT, true).build()) {
        out.write(content);
        return;
      } catch (IOException failure) {
        if (attempt == ATTEMPTS || !isConflict(failure)) {
          throw failure;
        }
      }
      try {
        long backoffMs = FIRST_BACKOFF_MS << (attempt - 1);
        Thread.sleep(ThreadLocalRandom.current().nextLong(backoffMs, 2 * backoffMs));
      } catch (InterruptedException interrupted) {
        Thread.currentThread().interrupt();
        throw new InterruptedIOException("Interrupted while committing " + path);
      }
    }
  }

  /** Reads the object that a failed write targeted, or rethrows the failure if it cannot. */
  private static byte[] readBack(FileSystem fs, Path path, IOException failure) throws IOException {
    try (InputStream in = fs.open(path)) {
      return in.readAllBytes();
    } catch (IOException unreadable) {
      failure.addSuppressed(unreadable);
      throw failure;
    }
  }

  private static boolean isConflict(IOException failure) {
    return is(failure, HTTP_400_OR_409) && failure.toString().contains("Status Code: 409");
  }

  private static boolean is(IOException failure, String className) {
    return failure.getClass().getSimpleName().equals(className);
  }
}
