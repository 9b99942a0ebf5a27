import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.security.MessageDigest;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.exception.MQBrokerException;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.message.*;

/** RocketMQ's own producer, in version 4 or 5, driven by one JSON command per line. It connects only to loopback. */
public class Producers implements TransactionListener {
    static final PrintStream OUT = new PrintStream(System.out, true, StandardCharsets.UTF_8);
    static final BufferedReader IN = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    static final AclClientRPCHook KEYS = new AclClientRPCHook(
        new SessionCredentials(System.getenv("ROCKETMQ_ACCESS_KEY"), System.getenv("ROCKETMQ_SECRET_KEY")));

    final String namesrv;
    final TransactionMQProducer producer;
    final List<Object> sent = Collections.synchronizedList(new ArrayList<>()), checked = new CopyOnWriteArrayList<>();
    // The application's database: the outcome of each local transaction, by unique key.
    final Map<String, Boolean> outcomes = new ConcurrentHashMap<>();
    final Map<String, Integer> failures = new ConcurrentHashMap<>();
    final List<Thread> senders = new ArrayList<>();
    final AtomicInteger exceptions = new AtomicInteger();
    volatile boolean isLoading;

    public static void main(String[] args) throws Exception {
        System.setOut(System.err);
        try {
            new Producers("127.0.0.1:" + args[0]).serve();
        } catch (Throwable failure) {
            failure.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }

    Producers(String namesrv) throws Exception {
        this.namesrv = namesrv;
        producer = start("shop");
    }

    TransactionMQProducer start(String group) throws Exception {
        TransactionMQProducer started = new TransactionMQProducer(group, KEYS);
        started.setNamesrvAddr(namesrv);
        started.setClientIP("127.0.0.1");
        started.setVipChannelEnabled(false);
        started.setSendMsgTimeout(Integer.getInteger("timeout.ms", 60_000));
        started.setMqClientApiTimeout(Integer.getInteger("timeout.ms", 60_000));
        started.setHeartbeatBrokerInterval(Integer.getInteger("heartbeat.ms", 30_000));
        started.setTransactionListener(this);
        started.start();
        return started;
    }

    /** Runs commands until the end of the input, or until a paused local transaction is resumed. */
    void serve() throws Exception {
        for (String line; (line = IN.readLine()) != null; ) {
            JSONObject command = JSON.parseObject(line);
            if (command.getString("do").equals("resume")) return;
            OUT.println("REPLY " + JSON.toJSONString(execute(command)));
        }
    }

    Object execute(JSONObject command) throws Exception {
        String topic = command.getString("topic");
        switch (command.getString("do")) {
            case "kinds" -> sendEachKind(topic);
            case "load" -> startLoad(topic, command.getIntValue("threads"));
            case "stop" -> joinSenders();
            case "report" -> { return Map.of("sent", new ArrayList<>(sent), "checked", checked, "outcomes", outcomes); }
            case "transact" -> { return transactAsTold(topic, command); }
            case "rate" -> { return rate(topic, command); }
            case "send" -> { return refusal(() -> sendToLastQueue(message(topic, "one", command.getIntValue("bytes")))); }
            case "pull" -> { return refusal(() -> pull(topic)); }
            case "progress" -> { }
            default -> throw new IllegalArgumentException(command.toString());
        }
        return Map.of("sent", sent.size(), "checked", checked.size(), "failures", failures);
    }

    /** `answers` is false if the sender does not tell the outcome, so that the server must ask. */
    record Local(boolean commits, boolean answers) {}

    @Override public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
        if (argument instanceof JSONObject command) return executeAsTold(command);
        Local local = (Local) argument;
        outcomes.put(MessageClientIDSetter.getUniqID(message), local.commits());
        return local.answers() ? outcomeOf(message) : LocalTransactionState.UNKNOW;
    }

    @Override public LocalTransactionState checkLocalTransaction(MessageExt message) {
        if (message.getProperty("check") != null) return stateOf(message.getProperty("check"));
        checked.add(describe(message, message.getQueueId()));
        return outcomeOf(message);
    }

    LocalTransactionState outcomeOf(Message message) {
        Boolean commits = outcomes.get(MessageClientIDSetter.getUniqID(message));
        if (commits == null) return LocalTransactionState.UNKNOW;
        return commits ? LocalTransactionState.COMMIT_MESSAGE : LocalTransactionState.ROLLBACK_MESSAGE;
    }

    /** The checker's answer is a property of the message, so that a new process gives the same one. */
    Object transactAsTold(String topic, JSONObject command) {
        Message message = new Message(topic, command.getString("body").getBytes(StandardCharsets.UTF_8));
        message.putUserProperty("check", command.getString("check"));
        try {
            SendResult result = producer.sendMessageInTransaction(message, command);
            return Map.of("key", result.getMsgId(), "transaction_id", result.getTransactionId(), "offset", result.getQueueOffset());
        } catch (MQClientException failure) {
            return Map.of("failure", failure.toString());
        }
    }

    LocalTransactionState executeAsTold(JSONObject command) {
        if (command.getBooleanValue("pause")) {
            OUT.println("REPLY {\"paused\": true}");
            try {
                serve();
            } catch (Exception failure) {
                throw new IllegalStateException(failure);
            }
        }
        return stateOf(command.getString("local"));
    }

    LocalTransactionState stateOf(String told) {
        if (told.endsWith("after three exceptions") && exceptions.incrementAndGet() <= 3) {
            throw new IllegalStateException("the database is down");
        }
        if (told.startsWith("COMMIT")) return LocalTransactionState.COMMIT_MESSAGE;
        return told.equals("ROLLBACK") ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.UNKNOW;
    }

    void sendEachKind(String topic) throws Exception {
        for (int n = 0; n < 8; n++) send(message(topic, "synchronous", 100));
        Message largest = message(topic, "largest", 4 * 1024 * 1024 - 4096);
        new Random(1).nextBytes(largest.getBody());
        send(largest);
        for (String codec : List.of("LZ4", "ZSTD", "ZLIB")) {
            System.setProperty("rocketmq.message.compressType", codec);
            TransactionMQProducer compressing = start(codec);
            Message message = message(topic, codec, 100_000);
            note(message, compressing.send(message));
            compressing.shutdown();
        }
        List<CompletableFuture<Void>> answers = new ArrayList<>();
        for (int n = 0; n < 500; n++) answers.add(sendAsynchronously(message(topic, "asynchronous", 1_000)));
        for (var answer : answers) answer.get();
        for (int n = 0; n < 20; n++) {
            Message message = message(topic, "one-way", 100);
            producer.sendOneway(message, new MessageQueue(topic, "commitlake", 1));
            sent.add(describe(message, 1));
        }
        List<Message> batch = new ArrayList<>();
        for (int n = 0; n < 50; n++) batch.add(message(topic, "batch", 100));
        SendResult result = producer.send(batch);
        for (Message message : batch) note(message, result);
        for (int n = 0; n < 50; n++) {
            Message message = message(topic, "selected", 100);
            note(message, producer.send(message, new SelectMessageQueueByHash(), "customer-" + n % 5));
        }
        Message delayed = message(topic, "delayed", 100);
        delayed.setDelayTimeLevel(17);
        send(delayed);
        send(timed(topic, "timed", "TIMER_DELIVER_MS", System.currentTimeMillis() + 3_600_000));
        send(timed(topic, "timed", "TIMER_DELAY_SEC", 3_600));
        send(timed(topic, "timed", "TIMER_DELAY_MS", 3_600_000));
        if (Arrays.stream(SendResult.class.getMethods()).anyMatch(each -> each.getName().equals("getRecallHandle"))) {
            Object handle = SendResult.class.getMethod("getRecallHandle").invoke(send(timed(topic, "recalled", "TIMER_DELAY_SEC", 3_600)));
            DefaultMQProducer.class.getMethod("recallMessage", String.class, String.class).invoke(producer, topic, handle);
        }
        transact(message(topic, "committed", 100), new Local(true, true));
        transact(message(topic, "rolled back", 100), new Local(false, true));
        transact(message(topic, "committed by a check", 10_000), new Local(true, false));
        transact(message(topic, "rolled back by a check", 100), new Local(false, false));
    }

    /** Each thread mixes single sends, batches and transactions, and goes on after a failure. */
    void startLoad(String topic, int threads) {
        isLoading = true;
        startSenders(threads, () -> {
            for (int n = 0; isLoading; n++) {
                try {
                    if (n % 10 == 0) {
                        transact(message(topic, "transaction", 200), new Local(n % 30 != 0, n % 20 != 0));
                    } else if (n % 10 == 1) {
                        List<Message> batch = List.of(message(topic, "batch", 200), message(topic, "batch", 200));
                        SendResult result = producer.send(batch);
                        batch.forEach(message -> note(message, result));
                    } else {
                        send(message(topic, "single", 200));
                    }
                } catch (Exception failure) {
                    failures.merge(String.valueOf(responseCode(failure)), 1, Integer::sum);
                    LockSupport.parkNanos(20_000_000);
                }
            }
        });
    }

    /** Synchronous sends of 200 bytes that start with their time. Each thread waits `pause_ms` between its sends. */
    Object rate(String topic, JSONObject command) throws Exception {
        Queue<Long> nanos = new ConcurrentLinkedQueue<>();
        AtomicInteger failed = new AtomicInteger();
        double seconds = command.getDoubleValue("seconds");
        long end = System.nanoTime() + (long) (seconds * 1e9), pause = command.getLongValue("pause_ms") * 1_000_000;
        startSenders(command.getIntValue("threads"), () -> {
            for (long began; (began = System.nanoTime()) < end; LockSupport.parkNanos(pause)) {
                byte[] body = Arrays.copyOf(Long.toString(System.currentTimeMillis()).getBytes(), 200);
                try {
                    if (producer.send(new Message(topic, "tag", "key", body)).getSendStatus() != SendStatus.SEND_OK) {
                        throw new IllegalStateException("not flushed");
                    }
                    nanos.add(System.nanoTime() - began);
                } catch (Exception failure) {
                    failed.incrementAndGet();
                }
            }
        });
        joinSenders();
        long[] sorted = nanos.stream().mapToLong(Long::longValue).sorted().toArray();
        return Map.of("sent", sorted.length, "failed", failed.get(), "per_second", sorted.length / seconds,
            "median_ms", sorted[sorted.length / 2] / 1e6, "p99_ms", sorted[sorted.length * 99 / 100] / 1e6);
    }

    void startSenders(int threads, Runnable work) {
        for (int n = 0; n < threads; n++) senders.add(new Thread(work));
        senders.forEach(Thread::start);
    }

    void joinSenders() throws InterruptedException {
        isLoading = false;
        for (Thread sender : senders) sender.join();
        senders.clear();
    }

    Object pull(String topic) throws Exception {
        DefaultMQPullConsumer consumer = new DefaultMQPullConsumer("readers", KEYS);
        consumer.setNamesrvAddr(namesrv);
        consumer.setVipChannelEnabled(false);
        consumer.start();
        try {
            return consumer.pull(consumer.fetchSubscribeMessageQueues(topic).iterator().next(), "*", 0, 1);
        } finally {
            consumer.shutdown();
        }
    }

    /** Returns the code and text of the server's refusal, or the code 0. */
    static Object refusal(Callable<?> request) {
        try {
            request.call();
            return Map.of("code", 0);
        } catch (Exception failure) {
            return Map.of("code", responseCode(failure), "text", failure + " " + failure.getCause());
        }
    }

    static int responseCode(Throwable failure) {
        if (failure instanceof MQBrokerException refused) return refused.getResponseCode();
        return failure.getCause() == null ? -1 : responseCode(failure.getCause());
    }

    SendResult send(Message message) throws Exception {
        return note(message, producer.send(message));
    }

    SendResult sendToLastQueue(Message message) throws Exception {
        return producer.send(message, (queues, sent, argument) -> queues.get(queues.size() - 1), null);
    }

    void transact(Message message, Local local) throws Exception {
        note(message, producer.sendMessageInTransaction(message, local));
    }

    CompletableFuture<Void> sendAsynchronously(Message message) throws Exception {
        CompletableFuture<Void> answer = new CompletableFuture<>();
        producer.send(message, new SendCallback() {
            @Override public void onSuccess(SendResult result) {
                note(message, result);
                answer.complete(null);
            }

            @Override public void onException(Throwable failure) {
                answer.completeExceptionally(failure);
            }
        });
        return answer;
    }

    SendResult note(Message message, SendResult result) {
        if (result.getSendStatus() != SendStatus.SEND_OK) throw new IllegalStateException(result.toString());
        sent.add(describe(message, result.getMessageQueue().getQueueId()));
        return result;
    }

    static Message message(String topic, String kind, int bytes) {
        byte[] body = Arrays.copyOf(("订单 " + UUID.randomUUID()).getBytes(StandardCharsets.UTF_8), bytes);
        Message message = new Message(topic, kind, "order-1 客户-2", -7, body, true);
        message.putUserProperty("note", "a \"line\"\nand 😀");
        return message;
    }

    /** This is what version 5's setters do. Version 4 has none. */
    static Message timed(String topic, String kind, String property, long value) {
        Message message = message(topic, kind, 100);
        MessageAccessor.putProperty(message, property, Long.toString(value));
        return message;
    }

    static Object describe(Message message, int queue) {
        try {
            String hash = HexFormat.of().formatHex(MessageDigest.getInstance("SHA-256").digest(message.getBody()));
            return Map.of("kind", message.getTags(), "key", MessageClientIDSetter.getUniqID(message), "queue", queue, "sha256", hash);
        } catch (java.security.NoSuchAlgorithmException impossible) {
            throw new IllegalStateException(impossible);
        }
    }
}
