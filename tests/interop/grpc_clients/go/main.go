// rocketmq-clients/golang, driven by the commands that chaos/apache/driver.py describes.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
	v2 "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
)

const (
	requestTimeout = 10 * time.Second
	fullSync       = 30 * time.Second
	// A lite push consumer has no default invisible time, and the proxy does not renew it.
	liteInvisible = 30 * time.Second
)

type object = map[string]any

type command struct {
	ID, Callback                                      int64
	Op, Answer, Client, Kind, Endpoints, User, Secret string
	Topic, Group, Tags, SQL, Key, Body, Tag, Note     string
	Handle                                            string
	Half                                              bool
	Priority                                          *int32
	MessageID                                         string `json:"message_id"`
	LiteTopic                                         string `json:"lite_topic"`
	DueS                                              int64  `json:"due_s"`
	InvisibleS                                        int64  `json:"invisible_s"`
}

type client interface {
	SetRequestTimeout(time.Duration)
	Start() error
	GracefulStop() error
}

var (
	resolutions = map[string]rmq.TransactionResolution{"COMMIT": rmq.COMMIT, "ROLLBACK": rmq.ROLLBACK}
	results     = map[string]rmq.ConsumerResult{
		"SUCCESS": rmq.SUCCESS, "FAILURE": rmq.FAILURE, "SUSPEND": rmq.NewConsumerResultSuspend(2 * time.Second),
	}

	clients, startedAt, transactions, received, answers sync.Map

	callbacks atomic.Int64
	writing   sync.Mutex
)

func main() {
	for input := json.NewDecoder(os.Stdin); ; {
		var c command
		if input.Decode(&c) != nil {
			return
		}
		go serve(c)
	}
}

func serve(c command) {
	if c.Answer != "" {
		load[chan string](&answers, c.Callback) <- c.Answer
	} else if result, err := run(c); err != nil {
		write(object{"id": c.ID, "error": err.Error()})
	} else {
		write(object{"id": c.ID, "result": result})
	}
}

func run(c command) (any, error) {
	ctx, invisible := context.Background(), time.Duration(c.InvisibleS)*time.Second
	view := load[*rmq.MessageView](&received, c.Client+c.MessageID)
	producer := load[rmq.Producer](&clients, c.Client)
	simple := load[rmq.SimpleConsumer](&clients, c.Client)
	lite := load[rmq.LitePushConsumer](&clients, c.Client)
	switch c.Op {
	case "open":
		return nil, open(c)
	case "send":
		return send(producer, c)
	case "commit":
		return nil, load[rmq.Transaction](&transactions, c.MessageID).Commit()
	case "rollback":
		return nil, load[rmq.Transaction](&transactions, c.MessageID).RollBack()
	case "recall":
		return producer.Recall(ctx, c.Topic, c.Handle)
	case "receive":
		return receive(simple, c.Client, invisible)
	case "ack":
		return nil, simple.Ack(ctx, view)
	case "change":
		return nil, simple.ChangeInvisibleDuration(view, invisible)
	case "subscribe":
		avoidFullSync(c.Client)
		return nil, lite.SubscribeLite(c.LiteTopic)
	case "unsubscribe":
		avoidFullSync(c.Client)
		return nil, lite.UnSubscribeLite(c.LiteTopic)
	case "subscriptions":
		return nil, nil // The client does not expose its set.
	case "close":
		return nil, load[client](&clients, c.Client).GracefulStop()
	}
	return nil, fmt.Errorf("unknown operation %q", c.Op)
}

func open(c command) error {
	opened, err := create(c)
	if err != nil {
		return err
	}
	opened.SetRequestTimeout(requestTimeout)
	err = opened.Start()
	clients.Store(c.Client, opened)
	startedAt.Store(c.Client, time.Now())
	return err
}

func create(c command) (client, error) {
	config := &rmq.Config{
		Endpoint:    c.Endpoints,
		Credentials: &credentials.SessionCredentials{AccessKey: c.User, AccessSecret: c.Secret},
	}
	if c.Kind == "producer" {
		checker := &rmq.TransactionChecker{Check: func(view *rmq.MessageView) rmq.TransactionResolution {
			return resolutions[ask(c.Client, view)]
		}}
		return rmq.NewProducer(config, rmq.WithTopics(c.Topic), rmq.WithTransactionChecker(checker))
	}
	config.ConsumerGroup = c.Group
	filters := map[string]*rmq.FilterExpression{c.Topic: rmq.NewFilterExpression(c.Tags)}
	if c.SQL != "" {
		filters[c.Topic] = rmq.NewFilterExpressionWithType(c.SQL, rmq.SQL92)
	}
	listener := rmq.WithPushMessageListener(&rmq.FuncMessageListener{
		Consume: func(view *rmq.MessageView) rmq.ConsumerResult { return results[ask(c.Client, view)] },
	})
	switch c.Kind {
	case "simple":
		return rmq.NewSimpleConsumer(config, rmq.WithSimpleSubscriptionExpressions(filters))
	case "push":
		return rmq.NewPushConsumer(config, rmq.WithPushSubscriptionExpressions(filters), listener)
	case "lite-push":
		return rmq.NewLitePushConsumer(config, rmq.NewLitePushConsumerConfig(c.Topic, liteInvisible), listener)
	}
	return nil, fmt.Errorf("unknown kind %q", c.Kind)
}

func send(producer rmq.Producer, c command) (any, error) {
	message := &rmq.Message{Topic: c.Topic, Body: []byte(c.Body), Tag: &c.Tag}
	message.SetKeys(c.Key)
	message.AddProperty("note", c.Note)
	if c.Group != "" {
		message.SetMessageGroup(c.Group)
	}
	if c.LiteTopic != "" {
		message.SetLiteTopic(c.LiteTopic)
	}
	if c.DueS != 0 {
		message.SetDelayTimestamp(time.Unix(c.DueS, 0))
	}
	if c.Priority != nil {
		if err := message.SetPriority(*c.Priority); err != nil {
			return nil, err
		}
	}
	var receipts []*rmq.SendReceipt
	var transaction rmq.Transaction
	var err error
	if c.Half {
		transaction = producer.BeginTransaction()
		receipts, err = producer.SendWithTransaction(context.Background(), message, transaction)
	} else {
		receipts, err = producer.Send(context.Background(), message)
	}
	if err != nil {
		return nil, err
	}
	transactions.Store(receipts[0].MessageID, transaction)
	return object{"message_id": receipts[0].MessageID, "handle": receipts[0].RecallHandle}, nil
}

func receive(consumer rmq.SimpleConsumer, name string, invisible time.Duration) (any, error) {
	views, err := consumer.Receive(context.Background(), 16, invisible)
	var status *rmq.ErrRpcStatus
	if errors.As(err, &status) && status.Code == int32(v2.Code_MESSAGE_NOT_FOUND) {
		err = nil // The client reports an empty poll as an error.
	}
	messages := []object{}
	for _, view := range views {
		received.Store(name+view.GetMessageId(), view)
		messages = append(messages, described(view))
	}
	return messages, err
}

// The client regularly sends its whole set of lite topics. If it does so while it is waiting for the
// response to a change, the set undoes the change.
func avoidFullSync(name string) {
	const margin = 2 * time.Second
	age := time.Since(load[time.Time](&startedAt, name))
	if phase := (age + margin) % fullSync; age > margin && phase < 2*margin {
		time.Sleep(2*margin - phase)
	}
}

func ask(name string, view *rmq.MessageView) string {
	number, answer := callbacks.Add(1), make(chan string)
	answers.Store(number, answer)
	write(object{"callback": number, "client": name, "message": described(view)})
	return <-answer
}

func described(view *rmq.MessageView) object {
	group := ""
	if view.GetMessageGroup() != nil {
		group = *view.GetMessageGroup()
	}
	return object{
		"message_id": view.GetMessageId(),
		"key":        strings.Join(view.GetKeys(), " "),
		"body":       string(view.GetBody()),
		"tag":        view.GetTag(),
		"note":       view.GetProperties()["note"],
		"group":      group,
		"lite_topic": view.GetLiteTopic(),
		"attempt":    view.GetDeliveryAttempt(),
	}
}

// load returns the zero value if the key is missing or its value has another type.
func load[T any](table *sync.Map, key any) T {
	value, _ := table.Load(key)
	typed, _ := value.(T)
	return typed
}

func write(line object) {
	writing.Lock()
	defer writing.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		panic(err)
	}
}
