import com.alibaba.fastjson.JSONObject;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageClientExt;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;

/** The official Java client, which produces the tests' messages and reads them back. */
@SuppressWarnings("deprecation")
public class Client {
    final AclClientRPCHook keys = new AclClientRPCHook(new SessionCredentials("administrator", "admin-secret"));
    final TransactionMQProducer producer = new TransactionMQProducer("java-producer", keys);
    final DefaultMQPullConsumer consumer = new DefaultMQPullConsumer("java-reader", keys);

    Client(String namesrv) throws Exception {
        for (ClientConfig config : List.of(producer, consumer)) {
            config.setNamesrvAddr(namesrv);
            config.setClientIP(Servers.LOOPBACK);
        }
        producer.setSendMsgTimeout(60_000);
        producer.setTransactionListener(new TransactionListener() {
            @Override public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }

            @Override public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.UNKNOW;
            }
        });
        producer.start();
        consumer.start();
    }

    Object execute(JSONObject command) throws Exception {
        String topic = command.getString("topic");
        // The producer's cached route may date from a broker's outage, and is otherwise refreshed only every 30 seconds.
        MQClientManager.getInstance().getOrCreateMQClientInstance(producer).updateTopicRouteInfoFromNameServer(topic);
        List<MessageQueue> queues = new ArrayList<>(new TreeSet<>(producer.fetchPublishMessageQueues(topic)));
        switch (command.getString("do")) {
            case "send":
                for (JSONObject message : command.getJSONArray("messages").toJavaList(JSONObject.class)) {
                    send(queues.get(message.getIntValue("queue") % queues.size()), message);
                }
                return null;
            case "read":
                List<Object> found = new ArrayList<>();
                for (MessageQueue queue : queues) {
                    read(queue, message -> found.add(describe(queue, message)));
                }
                return found;
            case "dead_letter":
                MessageExt first = consumer.pull(queues.get(0), "*", 0, 1).getMsgFoundList().get(0);
                consumer.sendMessageBack(first, -1, queues.get(0).getBrokerName(), command.getString("group"));
                return null;
            case "fill":
                List<String> bodies = Files.readAllLines(Path.of(command.getString("bodies")));
                return timed(queues, queue -> fill(queue, command.getIntValue("messages") / queues.size(), bodies));
            case "drain":
                return timed(queues, queue -> read(queue, message -> {}));
            case "drain_to":
                return timed(queues, queue -> readInto(queue, command.getString("sink"), command.getString("directory")));
            default:
                throw new IllegalArgumentException(command.getString("do"));
        }
    }

    void send(MessageQueue queue, JSONObject given) throws Exception {
        byte[] body = given.getString("body").getBytes(StandardCharsets.UTF_8);
        Message message = new Message(queue.getTopic(), given.getString("tags"), given.getString("keys"), body);
        if (given.containsKey("properties")) {
            given.getJSONObject("properties").forEach((name, value) -> message.putUserProperty(name, (String) value));
        }
        if (given.containsKey("delay_level")) {
            message.setDelayTimeLevel(given.getIntValue("delay_level"));
        }
        SendResult result = given.getBooleanValue("transactional")
            ? producer.sendMessageInTransaction(message, null)
            : producer.send(message, queue);
        if (!result.getSendStatus().name().equals("SEND_OK")) {
            throw new IllegalStateException(result.toString());
        }
    }

    long fill(MessageQueue queue, int count, List<String> bodies) throws Exception {
        List<Message> batch = new ArrayList<>();
        for (int number = 0; number < count; number++) {
            String body = bodies.get((queue.hashCode() % 997 + 997 + number * 31) % bodies.size());
            batch.add(new Message(queue.getTopic(), "tag-" + number % 8, "key-" + number, body.getBytes(StandardCharsets.UTF_8)));
            if (batch.size() == 1_000 || number == count - 1) {
                producer.send(batch, queue);
                batch = new ArrayList<>();
            }
        }
        return count;
    }

    long read(MessageQueue queue, Consumer<MessageExt> listener) throws Exception {
        long count = 0, end = consumer.maxOffset(queue);
        for (long offset = consumer.minOffset(queue); offset < end; ) {
            PullResult result = consumer.pull(queue, "*", offset, 32);
            result.getMsgFoundList().forEach(listener);
            count += result.getMsgFoundList().size();
            offset = result.getNextBeginOffset();
        }
        return count;
    }

    /** Consumes a queue's messages into one file. */
    public interface Sink extends Consumer<MessageExt>, AutoCloseable {}

    long readInto(MessageQueue queue, String sinkClass, String directory) throws Exception {
        Path file = Path.of(directory, queue.getTopic() + "-" + queue.getBrokerName() + "-" + queue.getQueueId());
        try (Sink sink = (Sink) Class.forName(sinkClass).getConstructor(Path.class).newInstance(file)) {
            return read(queue, sink);
        }
    }

    static Object describe(MessageQueue queue, MessageExt message) {
        return Map.of(
            "broker_name", queue.getBrokerName(),
            "queue_id", message.getQueueId(),
            "queue_offset", message.getQueueOffset(),
            "message_id", ((MessageClientExt) message).getOffsetMsgId(),
            "born_timestamp", message.getBornTimestamp(),
            "store_timestamp", message.getStoreTimestamp(),
            "body", new String(message.getBody(), StandardCharsets.UTF_8),
            "properties", message.getProperties());
    }

    interface QueueWork {
        long run(MessageQueue queue) throws Exception;
    }

    /** Runs the work with one thread per queue, and returns the number of messages and the seconds it took. */
    static Object timed(List<MessageQueue> queues, QueueWork work) throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(queues.size());
        List<Callable<Long>> tasks = new ArrayList<>();
        queues.forEach(queue -> tasks.add(() -> work.run(queue)));
        long began = System.nanoTime(), messages = 0;
        for (Future<Long> done : threads.invokeAll(tasks)) {
            messages += done.get();
        }
        threads.shutdown();
        return Map.of("messages", messages, "seconds", (System.nanoTime() - began) / 1e9);
    }
}
