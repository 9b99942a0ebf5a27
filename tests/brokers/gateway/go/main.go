// RocketMQ's Go client, driven by one JSON command per line. It connects only to loopback.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

type command struct {
	Do, Topic, Body, Local, Check string
	Pause                         bool
}

type object = map[string]any

var (
	input      = bufio.NewScanner(os.Stdin)
	background = context.Background()
	transactor rocketmq.TransactionProducer
	sent       []object
)

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// Without a resolver, the client would ask a public host for its name servers. It traces only if it is told to.
func options(group string, more ...producer.Option) []producer.Option {
	keys := primitive.Credentials{AccessKey: os.Getenv("ROCKETMQ_ACCESS_KEY"), SecretKey: os.Getenv("ROCKETMQ_SECRET_KEY")}
	return append(more,
		producer.WithNsResolver(primitive.NewPassthroughResolver([]string{"127.0.0.1:" + os.Args[1]})),
		producer.WithGroupName(group), producer.WithInstanceName(group), producer.WithCredentials(keys))
}

func start(group string, selector producer.QueueSelector) rocketmq.Producer {
	// The client waits only three seconds for a reply, and a retry could store a message twice.
	started, err := rocketmq.NewProducer(options(group, producer.WithQueueSelector(selector), producer.WithRetry(0))...)
	must(err)
	must(started.Start())
	return started
}

func reply(value object) {
	line, err := json.Marshal(value)
	must(err)
	fmt.Printf("REPLY %s\n", line)
}

// serve runs commands until the end of the input, or until a paused local transaction is resumed.
func serve() {
	for input.Scan() {
		var next command
		must(json.Unmarshal(input.Bytes(), &next))
		switch next.Do {
		case "resume":
			return
		case "kinds":
			sendEachKind(next.Topic)
			reply(object{"sent": sent})
		case "transact":
			reply(transact(next))
		default:
			panic(next.Do)
		}
	}
}

// listener takes its answers from a message's properties, so that a new process gives the same ones.
type listener struct{}

var states = map[string]primitive.LocalTransactionState{
	"COMMIT": primitive.CommitMessageState, "ROLLBACK": primitive.RollbackMessageState, "UNKNOWN": primitive.UnknowState,
}

func (listener) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	if message.GetProperty("pause") == "true" {
		reply(object{"paused": true})
		serve()
	}
	return states[message.GetProperty("local")]
}

func (listener) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	return states[message.GetProperty("check")]
}

func transact(given command) object {
	message := primitive.NewMessage(given.Topic, []byte(given.Body))
	message.WithProperties(map[string]string{"local": given.Local, "check": given.Check, "pause": strconv.FormatBool(given.Pause)})
	result, err := transactor.SendMessageInTransaction(background, message)
	if err != nil {
		return object{"failure": err.Error()}
	}
	return object{"key": result.MsgID, "transaction_id": result.TransactionID, "offset": result.QueueOffset}
}

func message(topic, kind string, size int) *primitive.Message {
	body := make([]byte, size)
	_, err := rand.Read(body[:min(size, 3<<20)/2])
	must(err)
	created := primitive.NewMessage(topic, body).WithTag(kind).WithKeys([]string{"order-1", "客户-2"})
	created.WithProperty("note", "a \"line\"\nand 😀")
	sent = append(sent, object{"kind": kind, "sha256": fmt.Sprintf("%x", sha256.Sum256(body))})
	return created
}

func send(sender rocketmq.Producer, messages ...*primitive.Message) {
	result, err := sender.SendSync(background, messages...)
	must(err)
	for _, each := range sent[len(sent)-len(messages):] {
		each["queue"] = result.MessageQueue.QueueId
	}
}

func sendEachKind(topic string) {
	plain := start("plain", producer.NewRoundRobinQueueSelector())
	for n := 0; n < 8; n++ {
		send(plain, message(topic, "synchronous", 100))
	}
	send(plain, message(topic, "compressed", 1<<20))
	send(plain, message(topic, "batch", 100), message(topic, "batch", 100), message(topic, "batch", 100))
	cut := message(topic, "incomplete character", 100)
	cut.WithProperty("cut", "订单"[:5])
	send(plain, message(topic, "batch", 100), cut)
	answers := make(chan error, 100)
	for n := 0; n < 50; n++ {
		answer := func(_ context.Context, _ *primitive.SendResult, err error) { answers <- err }
		must(plain.SendAsync(background, answer, message(topic, "asynchronous", 1000)))
		if n%10 == 9 {
			for count := 0; count < 10; count++ {
				must(<-answers)
			}
		}
	}
	for n := 0; n < 20; n++ {
		must(plain.SendOneWay(background, message(topic, "one-way", 100)))
	}
	send(plain, message(topic, "delayed", 100).WithDelayTimeLevel(17))
	timed := message(topic, "timed", 100)
	timed.WithProperty("TIMER_DELIVER_MS", strconv.FormatInt(time.Now().Add(time.Hour).UnixMilli(), 10))
	send(plain, timed)
	hashing := start("hashing", producer.NewHashQueueSelector())
	for n := 0; n < 10; n++ {
		send(hashing, message(topic, "selected", 100).WithShardingKey("customer-"+strconv.Itoa(n%5)))
	}
}

func main() {
	var err error
	transactor, err = rocketmq.NewTransactionProducer(listener{}, options("shop.orders", producer.WithRetry(0))...)
	must(err)
	must(transactor.Start())
	serve()
}
