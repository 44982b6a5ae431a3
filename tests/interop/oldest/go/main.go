// The first release of Apache's native Go client as a producer or a consumer.
//
// ../../README.md describes the arguments and the output.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

const tag = "interop"

type facts map[string]any

var options = map[string]string{}

// Empty credentials sign nothing.
var credentials = primitive.Credentials{
	AccessKey: os.Getenv("INTEROP_ACCESS_KEY"),
	SecretKey: os.Getenv("INTEROP_SECRET_KEY"),
}

func main() {
	for i := 2; i+1 < len(os.Args); i += 2 {
		options[os.Args[i]] = os.Args[i+1]
	}
	map[string]func(){"producer": produce, "consumer": consume}[os.Args[1]]()
}

func produce() {
	count, err := strconv.Atoi(options["--count"])
	must(err)
	client, err := rocketmq.NewProducer(
		producer.WithNameServer(primitive.NamesrvAddr{options["--namesrv"]}),
		producer.WithCredentials(credentials),
		producer.WithGroupName(options["--group"]),
	)
	must(err)
	must(client.Start())
	say("ready", facts{})
	for number := range count {
		key := fmt.Sprintf("%s-%06d", options["--group"], number)
		message := primitive.NewMessage(options["--topic"], []byte("body of "+key))
		result, err := client.SendSync(context.Background(), message.WithKeys([]string{key}).WithTag(tag))
		must(err)
		if result.Status != primitive.SendOK {
			must(fmt.Errorf("%s: status %d", key, result.Status))
		}
		queue := result.MessageQueue
		say("acked", facts{"key": key, "broker": queue.BrokerName, "queue": queue.QueueId, "offset": result.QueueOffset})
	}
	must(client.Shutdown())
}

func consume() {
	client, err := rocketmq.NewPushConsumer(
		consumer.WithNameServer(primitive.NamesrvAddr{options["--namesrv"]}),
		consumer.WithCredentials(credentials),
		consumer.WithGroupName(options["--group"]),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
	)
	must(err)
	must(client.Subscribe(options["--topic"], consumer.MessageSelector{Type: consumer.TAG, Expression: tag}, receive))
	must(client.Start())
	say("ready", facts{})
	_, err = io.Copy(io.Discard, os.Stdin)
	must(err)
	must(client.Shutdown())
}

func receive(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
	for _, message := range messages {
		key := strings.TrimSpace(message.GetKeys())
		if string(message.Body) != "body of "+key {
			say("error", facts{"error": fmt.Sprintf("%s has the body %q", key, message.Body)})
		}
		say("received", facts{"key": key, "queue": message.Queue.QueueId, "offset": message.QueueOffset})
	}
	return consumer.ConsumeSuccess, nil
}

func say(event string, line facts) {
	line["event"] = event
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		panic(err)
	}
}

func must(err error) {
	if err != nil {
		say("error", facts{"error": err.Error()})
		os.Exit(1)
	}
}
