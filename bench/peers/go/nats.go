package main

import (
	"context"
	"fmt"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// With AckAll a consumer acknowledges as often as Pulsar's client does.
const ackAllEvery = 100 * time.Millisecond

// connectNATS acknowledges each message, which is the client's default.
func connectNATS(s shape, to observer) (publish, error) {
	return openNATS(s, to, jetstream.AckExplicitPolicy)
}

// connectNATSAckAll acknowledges a message and all before it, as a commit of Kafka does.
func connectNATSAckAll(s shape, to observer) (publish, error) {
	return openNATS(s, to, jetstream.AckAllPolicy)
}

func natsClient(url string, options ...jetstream.JetStreamOpt) (jetstream.JetStream, error) {
	connection, err := nats.Connect(url, nats.NoReconnect())
	if err != nil {
		return nil, err
	}
	return jetstream.New(connection, options...)
}

// A stream has one subject, and the key is a header. With the key in the subject the server would keep an index
// by key, which the other brokers are not asked for.
func openNATS(s shape, to observer, policy jetstream.AckPolicy) (publish, error) {
	application, err := natsClient(s.url)
	if err != nil {
		return nil, err
	}
	subjects := make([]string, s.topics)
	for topic := range subjects {
		subjects[topic] = fmt.Sprintf("peers-%d", topic)
		if err := subscribeNATS(application, subjects[topic], to, policy); err != nil {
			return nil, err
		}
	}
	receipt := jetstream.WithPublishAsyncAckHandler(func(_ jetstream.JetStream, message *nats.Msg, _ *jetstream.PubAck) { to.answered(message.Data, nil) })
	refusal := jetstream.WithPublishAsyncErrHandler(func(_ jetstream.JetStream, message *nats.Msg, err error) { to.answered(message.Data, err) })
	clients := make([]jetstream.JetStream, s.clients)
	for number := range clients {
		if clients[number], err = natsClient(s.url, receipt, refusal); err != nil {
			return nil, err
		}
	}
	// While 4,000 publishes are pending, the client waits. By default, it fails the publish after 200 ms.
	wait := jetstream.WithStallWait(time.Minute)
	return func(client, topic int, key string, payload []byte) {
		message := &nats.Msg{Subject: subjects[topic], Header: nats.Header{"Key": {key}}, Data: payload}
		if _, err := clients[client].PublishMsgAsync(message, wait); err != nil {
			to.answered(payload, err)
		}
	}, nil
}

// subscribeNATS makes a stream in files and its durable pull consumer.
func subscribeNATS(client jetstream.JetStream, name string, to observer, policy jetstream.AckPolicy) error {
	stream, err := client.CreateStream(context.Background(), jetstream.StreamConfig{Name: name, Subjects: []string{name}, Storage: jetstream.FileStorage})
	if err != nil {
		return err
	}
	// A consumer gets 1,000 messages ahead of its acknowledgments by default; AckAll must not wait for that.
	settings := jetstream.ConsumerConfig{Durable: "application", AckPolicy: policy}
	if policy == jetstream.AckAllPolicy {
		settings.MaxAckPending = -1
	}
	consumer, err := stream.CreateConsumer(context.Background(), settings)
	if err != nil {
		return err
	}
	var acknowledged time.Time
	_, err = consumer.Consume(func(message jetstream.Msg) {
		to.delivered(message.Data())
		if policy == jetstream.AckExplicitPolicy || time.Since(acknowledged) >= ackAllEvery {
			must(message.Ack())
			acknowledged = time.Now()
		}
	})
	return err
}
