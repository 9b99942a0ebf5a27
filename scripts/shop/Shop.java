import static java.nio.charset.StandardCharsets.UTF_8;

import com.alibaba.fastjson.JSON;
import com.alibaba.fastjson.JSONObject;
import java.math.BigDecimal;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.PriorityQueue;
import java.util.Random;
import java.util.Set;
import java.util.concurrent.Callable;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.consumer.PullResult;
import org.apache.rocketmq.client.exception.MQClientException;
import org.apache.rocketmq.client.producer.LocalTransactionState;
import org.apache.rocketmq.client.producer.SendResult;
import org.apache.rocketmq.client.producer.SendStatus;
import org.apache.rocketmq.client.producer.TransactionListener;
import org.apache.rocketmq.client.producer.TransactionMQProducer;
import org.apache.rocketmq.common.TopicConfig;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageAccessor;
import org.apache.rocketmq.common.message.MessageExt;
import org.apache.rocketmq.common.message.MessageQueue;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/**
 * Plays three days of a shop through the official Java client. scripts/record_shop.py runs it and explains its clock.
 *
 * Each order schedules a payment timeout, and the group "checkout" cancels the order if it is unpaid by then. A payment is a
 * transactional message. The group "shipping" ships paid orders, and retries a failure twice.
 */
@SuppressWarnings("deprecation")
public class Shop {
    static final String ORDERS = "OrderTopic", PAYMENTS = "PaymentTopic", TIMEOUTS = "TimeoutTopic", RETRIES = "%RETRY%shipping";
    static final Map<String, Integer> QUEUES = Map.of(ORDERS, 4, PAYMENTS, 2, TIMEOUTS, 1, RETRIES, 1);
    static final long SECOND = 1000, MINUTE = 60 * SECOND, HOUR = 60 * MINUTE, PAYMENT_TIMEOUT = 30 * MINUTE;
    // The broker's delays before the first and the second retry.
    static final long[] BACKOFF = {10 * SECOND, 30 * SECOND};

    static final long OPENING = Instant.parse("2026-03-02T08:00:00Z").toEpochMilli();
    static final int[] ORDERS_PER_DAY = {26, 31, 32};
    static final Set<Integer> NEVER_PAID = Set.of(1017, 1035, 1063), DECLINED = Set.of(1008, 1051, 1074);
    static final int FAILS_ONCE = 1029, NO_CARRIER = 1042;
    // The payment service crashes before it commits this order's payment, and the recording ends.
    static final int LAST = 1090;
    static final long LAST_ORDERED = Instant.parse("2026-03-04T20:50:00Z").toEpochMilli();

    record Product(String sku, String price) {}

    record Order(int id, String customer, String country, List<JSONObject> items, BigDecimal amount, String method) {}

    record Event(long time, Action action) {}

    interface Action {
        void run() throws Exception;
    }

    static final List<Product> PRODUCTS = List.of(
        new Product("green-tea", "8.50"), new Product("oolong", "14.90"), new Product("espresso-beans", "12.00"),
        new Product("mug", "9.90"), new Product("teapot", "34.00"), new Product("grinder", "59.00"));
    static final List<String> COUNTRIES = List.of("DE", "DE", "DE", "FR", "FR", "NL", "NO", "ES");

    final Random random = new Random(1);
    final PriorityQueue<Event> events = new PriorityQueue<>(Comparator.comparingLong(Event::time));
    final Map<Integer, Order> orders = new HashMap<>();
    final Set<Integer> paid = new HashSet<>();
    final Map<MessageQueue, Long> offsets = new HashMap<>();
    final TransactionMQProducer producer = new TransactionMQProducer("shop");
    final DefaultMQPullConsumer checkout = new DefaultMQPullConsumer("checkout");
    final DefaultMQPullConsumer shipping = new DefaultMQPullConsumer("shipping");
    final Path clock;
    final BrokerController broker;

    public static void main(String[] args) {
        try {
            new Shop(args[0], Path.of(args[1])).play();
            Runtime.getRuntime().halt(0);
        } catch (Throwable failure) {
            failure.printStackTrace();
            Runtime.getRuntime().halt(1);
        }
    }

    Shop(String directory, Path clock) throws Exception {
        this.clock = clock;
        String namesrv = Servers.startNameServer();
        broker = Servers.createBroker(namesrv, directory);
        QUEUES.forEach((topic, queues) -> broker.getTopicConfigManager().updateTopicConfig(new TopicConfig(topic, queues, queues, 6)));
        SubscriptionGroupConfig group = new SubscriptionGroupConfig();
        group.setGroupName("shipping");
        group.setRetryMaxTimes(BACKOFF.length);
        broker.getSubscriptionGroupManager().updateSubscriptionGroupConfig(group);
        broker.start();
        for (ClientConfig client : List.of(producer, checkout, shipping)) {
            client.setNamesrvAddr(namesrv);
            client.setClientIP(Servers.LOOPBACK);
        }
        producer.setSendMsgTimeout(60_000);
        producer.setTransactionListener(new TransactionListener() {
            @Override public LocalTransactionState executeLocalTransaction(Message message, Object outcome) {
                return (LocalTransactionState) outcome;
            }

            @Override public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.UNKNOW;
            }
        });
        shipping.setMaxReconsumeTimes(BACKOFF.length);
        producer.start();
        checkout.start();
        shipping.start();
        for (String topic : QUEUES.keySet()) {
            await("the route of " + topic, () -> hasRoute(topic));
        }
    }

    boolean hasRoute(String topic) {
        try {
            return !producer.fetchPublishMessageQueues(topic).isEmpty();
        } catch (MQClientException noRoute) {
            return false;
        }
    }

    void play() throws Exception {
        int id = 1001;
        for (int day = 0; day < ORDERS_PER_DAY.length; day++) {
            for (long offset : random.longs(ORDERS_PER_DAY[day], 0, 11 * HOUR).sorted().toArray()) {
                plan(id++, OPENING + day * 24 * HOUR + offset);
            }
        }
        plan(LAST, LAST_ORDERED);
        while (!events.isEmpty()) {
            Event event = events.poll();
            advanceTo(event.time());
            event.action().run();
        }
        producer.shutdown();
        broker.shutdown();
    }

    void plan(int id, long time) {
        List<Product> products = new ArrayList<>(PRODUCTS);
        Collections.shuffle(products, random);
        List<JSONObject> items = new ArrayList<>();
        BigDecimal amount = BigDecimal.ZERO;
        for (Product product : products.subList(0, 1 + random.nextInt(3))) {
            int quantity = 1 + random.nextInt(2);
            BigDecimal price = new BigDecimal(product.price());
            items.add(new JSONObject(true).fluentPut("sku", product.sku()).fluentPut("quantity", quantity).fluentPut("price", price));
            amount = amount.add(price.multiply(BigDecimal.valueOf(quantity)));
        }
        String country = id == NO_CARRIER ? "PE" : COUNTRIES.get(random.nextInt(COUNTRIES.size()));
        String method = DECLINED.contains(id) || random.nextInt(3) > 0 ? "card" : "wallet";
        Order order = new Order(id, "customer-" + (100 + random.nextInt(900)), country, items, amount, method);
        orders.put(id, order);
        events.add(new Event(time, () -> create(order)));
        if (!NEVER_PAID.contains(id)) {
            events.add(new Event(time + MINUTE + random.nextInt(240) * SECOND, () -> pay(order)));
        }
    }

    void create(Order order) throws Exception {
        if (order.id() % 10 == 1) {
            System.out.println("order " + order.id() + " at " + Instant.now());
        }
        publish(order, "created");
        Message timeout = message(TIMEOUTS, "timeout", order, new JSONObject().fluentPut("order_id", order.id()));
        timeout.setDelayTimeMs(PAYMENT_TIMEOUT);
        expectSent(producer.send(timeout));
        if (order.id() != LAST) {
            events.add(new Event(System.currentTimeMillis() + PAYMENT_TIMEOUT + SECOND, this::cancelIfUnpaid));
        }
    }

    void cancelIfUnpaid() throws Exception {
        Order order = orderOf(next(checkout, queue(TIMEOUTS, 0)));
        if (!paid.contains(order.id())) {
            publish(order, "cancelled");
        }
    }

    void pay(Order order) throws Exception {
        LocalTransactionState outcome = order.id() == LAST ? LocalTransactionState.UNKNOW
            : DECLINED.contains(order.id()) ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.COMMIT_MESSAGE;
        JSONObject body = new JSONObject(true).fluentPut("order_id", order.id()).fluentPut("method", order.method())
            .fluentPut("amount", order.amount()).fluentPut("paid_at", Instant.now().truncatedTo(ChronoUnit.SECONDS).toString());
        MessageQueue marks = queue("RMQ_SYS_TRANS_OP_HALF_TOPIC", 0);
        long ended = endOffset(marks);
        expectSent(producer.sendMessageInTransaction(message(PAYMENTS, order.method(), order, body), outcome));
        if (outcome != LocalTransactionState.UNKNOW) {
            await("the end of a transaction", () -> endOffset(marks) > ended);
        }
        if (outcome == LocalTransactionState.COMMIT_MESSAGE) {
            paid.add(order.id());
            publish(order, "paid");
        }
    }

    /** Sends an order's new status to the order's queue, and lets the group "shipping" consume it. */
    void publish(Order order, String status) throws Exception {
        JSONObject body = new JSONObject(true).fluentPut("order_id", order.id()).fluentPut("status", status)
            .fluentPut("customer", order.customer()).fluentPut("country", order.country())
            .fluentPut("amount", order.amount()).fluentPut("items", order.items());
        MessageQueue queue = queue(ORDERS, order.id() % QUEUES.get(ORDERS));
        expectSent(producer.send(message(ORDERS, status, order, body), queue));
        MessageExt received = next(shipping, queue);
        if (received.getTags().equals("paid")) {
            ship(received);
        }
    }

    void ship(MessageExt message) throws Exception {
        Order order = orderOf(message);
        int attempt = message.getReconsumeTimes();
        if (order.id() != NO_CARRIER && (order.id() != FAILS_ONCE || attempt > 0)) {
            long packed = System.currentTimeMillis() + (15 + order.id() * 7 % 40) * MINUTE;
            events.add(new Event(packed, () -> publish(order, "shipped")));
            return;
        }
        shipping.sendMessageBack(message, 0, Servers.BROKER);
        if (attempt < BACKOFF.length) {
            events.add(new Event(System.currentTimeMillis() + BACKOFF[attempt], () -> ship(next(shipping, queue(RETRIES, 0)))));
        }
    }

    /** Waits for a queue's next message, pulls it and commits the group's offset. */
    MessageExt next(DefaultMQPullConsumer consumer, MessageQueue queue) throws Exception {
        long offset = offsets.getOrDefault(queue, 0L);
        await("a message in " + queue, () -> endOffset(queue) > offset);
        PullResult result = consumer.pull(queue, "*", offset, 1);
        offsets.put(queue, result.getNextBeginOffset());
        consumer.getDefaultMQPullConsumerImpl().updateConsumeOffsetToBroker(queue, result.getNextBeginOffset(), false);
        return result.getMsgFoundList().get(0);
    }

    Message message(String topic, String tag, Order order, JSONObject body) {
        Message message = new Message(topic, tag, "order-" + order.id(), body.toJSONString().getBytes(UTF_8));
        // The client would derive this key from the machine's address and process id.
        MessageAccessor.putProperty(message, "UNIQ_KEY", String.format("7F000001%08X%016X", random.nextInt(), random.nextLong()));
        return message;
    }

    Order orderOf(MessageExt message) {
        return orders.get(JSON.parseObject(new String(message.getBody(), UTF_8)).getIntValue("order_id"));
    }

    long endOffset(MessageQueue queue) throws Exception {
        return broker.getMessageStore().getMaxOffsetInQueue(queue.getTopic(), queue.getQueueId());
    }

    /** Moves the clock of this process ahead, by rewriting the offset in seconds that libfaketime adds to the real time. */
    void advanceTo(long time) throws Exception {
        long seconds = (time - System.currentTimeMillis() + SECOND - 1) / SECOND;
        if (seconds > 0) {
            long offset = Long.parseLong(Files.readString(clock).trim()) + seconds;
            Path next = Files.writeString(clock.resolveSibling("next-clock"), String.format("%+d%n", offset));
            Files.move(next, clock, StandardCopyOption.ATOMIC_MOVE);
        }
    }

    static MessageQueue queue(String topic, int id) {
        return new MessageQueue(topic, Servers.BROKER, id);
    }

    static void expectSent(SendResult result) {
        if (result.getSendStatus() != SendStatus.SEND_OK) {
            throw new IllegalStateException(result.toString());
        }
    }

    static void await(String what, Callable<Boolean> condition) throws Exception {
        for (int waits = 0; !condition.call(); waits++) {
            if (waits == 6000) {
                throw new IllegalStateException("Timed out waiting for " + what + " at " + Instant.now() + ".");
            }
            Thread.sleep(5);
        }
    }
}
