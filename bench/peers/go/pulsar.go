package main

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
	"github.com/apache/pulsar-client-go/pulsar/log"
	"github.com/sirupsen/logrus"
)

func pulsarTopic(topic int) string {
	return fmt.Sprintf("persistent://public/default/peers-%d", topic)
}

// A client has one connection to a broker.
func pulsarClient(url string) (pulsar.Client, error) {
	logger := logrus.New()
	logger.SetLevel(logrus.WarnLevel)
	return pulsar.NewClient(pulsar.ClientOptions{URL: url, Logger: log.NewLoggerWithLogrus(logger)})
}

func connectPulsar(s shape, to observer) (publish, error) {
	if err := subscribePulsar(s, to); err != nil {
		return nil, err
	}
	producers := make([][]pulsar.Producer, s.clients)
	for number := range producers {
		client, err := pulsarClient(s.url)
		if err != nil {
			return nil, err
		}
		for topic := range s.topics {
			producer, err := client.CreateProducer(pulsar.ProducerOptions{Topic: pulsarTopic(topic), DisableBatching: s.linger == 0,
				BatchingMaxPublishDelay: time.Duration(s.linger) * time.Millisecond})
			if err != nil {
				return nil, err
			}
			producers[number] = append(producers[number], producer)
		}
	}
	answered := func(_ pulsar.MessageID, message *pulsar.ProducerMessage, err error) {
		to.answered(message.Payload, err)
	}
	return func(client, topic int, key string, payload []byte) {
		producers[client][topic].SendAsync(context.Background(), &pulsar.ProducerMessage{Key: key, Payload: payload}, answered)
	}, nil
}

// The client groups acknowledgments by default: 1,000 of them, or those of 100 ms.
func subscribePulsar(s shape, to observer) error {
	client, err := pulsarClient(s.url)
	if err != nil {
		return err
	}
	messages := make(chan pulsar.ConsumerMessage, s.window)
	kind := pulsar.KeyShared
	if s.linger > 0 {
		// A batch mixes keys, so order is kept by topic, as Kafka keeps it by partition.
		kind = pulsar.Failover
	}
	for topic := range s.topics {
		options := pulsar.ConsumerOptions{Topic: pulsarTopic(topic), SubscriptionName: "application", Type: kind, MessageChannel: messages}
		if _, err := client.Subscribe(options); err != nil {
			return err
		}
	}
	go func() {
		for message := range messages {
			to.delivered(message.Payload())
			must(message.Consumer.Ack(message.Message))
		}
	}()
	return nil
}

// connectFloor is connectPulsar for `vela-bench floor`, which does not know PARTITIONED_METADATA.
// The client asks for that and for the lookup over HTTP instead, at a server on loopback in this process.
func connectFloor(s shape, to observer) (publish, error) {
	answer := fmt.Sprintf(`{"partitions": 0, "brokerUrl": %q}`, s.url)
	lookup := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, answer) }))
	s.url = lookup.URL
	return connectPulsar(s, to)
}
