package conformance

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/apache/pulsar-client-go/pulsar"
)

func withTransactions(o *pulsar.ClientOptions) { o.EnableTransaction = true }

// transactional runs a scenario whose client has transactions enabled.
func transactional(t *testing.T, body func(*scenario)) {
	run(t, func(s *scenario) {
		s.client = s.newClient(withTransactions)
		body(s)
	})
}

// onlyVela skips a scenario on other brokers. scripts/cluster says that its brokers are Vela.
func onlyVela(t *testing.T, why string) {
	if external && os.Getenv("PULSAR_IS_VELA") == "" {
		t.Skip(why)
	}
}

// begin opens a transaction whose time-out no scenario reaches.
func (s *scenario) begin() pulsar.Transaction {
	s.Helper()
	transaction, err := s.client.NewTransaction(10 * time.Minute)
	s.must(err, "new transaction")
	return transaction
}

// end calls the Commit or the Abort of a transaction.
func (s *scenario) end(how func(context.Context) error) {
	s.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), s.patience)
	defer cancel()
	s.must(how(ctx), "end of the transaction")
}

// within puts messages into a transaction.
func within(transaction pulsar.Transaction, messages []*pulsar.ProducerMessage) []*pulsar.ProducerMessage {
	for _, message := range messages {
		message.Transaction = transaction
	}
	return messages
}

// This client names the transaction in the SEND command only, not in the metadata of the message.
func TestTransactionsCommitAndAbortSends(t *testing.T) {
	onlyVela(t, "Pulsar delivers the aborted messages of this client")
	transactional(t, func(s *scenario) {
		consumer, producer := s.consumer(), s.producer()
		first, aborted, last := s.begin(), s.begin(), s.begin()
		s.sendAll(producer, within(first, numbered(0, 5))...)
		s.sendAll(producer, within(aborted, numbered(100, 105))...)
		s.sendAll(producer, within(last, numbered(5, 10))...)
		s.end(last.Commit)
		s.end(aborted.Abort)
		s.silent(consumer, "behind an open transaction")
		s.end(first.Commit)
		s.sendAll(producer, numbered(10, 12)...)
		s.equal(texts(s.receiveN(consumer, 12)), numbers(0, 12), "messages")
		s.silent(consumer, "after the committed messages")
		s.equal(s.read(s.reader()), numbers(0, 12), "messages of a reader")
	})
}

// A batch of this client mixes the messages of any transactions with ordinary ones, and names only one transaction.
func TestABatchInATransactionIsRefused(t *testing.T) {
	onlyVela(t, "Pulsar accepts it")
	transactional(t, func(s *scenario) {
		consumer, producer := s.consumer(), s.producer(batching(3))
		ctx, cancel := context.WithTimeout(context.Background(), s.patience)
		defer cancel()
		_, err := producer.Send(ctx, within(s.begin(), numbered(100, 101))[0])
		s.equal(errors.Is(err, pulsar.ErrProducerFenced), true, "fenced")
		s.equal(strings.Contains(err.Error(), "DisableBatching"), true, "the remedy in %v", err)
		s.sendAll(s.producer(batching(3)), numbered(0, 3)...)
		s.equal(texts(s.receiveN(consumer, 3)), numbers(0, 3), "messages")
	})
}

func TestTransactionsCommitAndAbortAcks(t *testing.T) {
	t.Parallel()
	for name, subscription := range map[string]pulsar.SubscriptionType{
		"Exclusive": pulsar.Exclusive, "Failover": pulsar.Failover, "Shared": pulsar.Shared, "KeyShared": pulsar.KeyShared,
	} {
		t.Run(name, func(t *testing.T) {
			transactional(t, func(s *scenario) { s.abortThenCommitAcks(s.producer(), kind(subscription)) })
		})
	}
}

// This client acks a batch as a whole with its last message. With acks of indexes it sends growing sets before that.
func TestTransactionsAckBatches(t *testing.T) {
	onlyVela(t, "Pulsar refuses a second ack of an entry in the same transaction")
	t.Parallel()
	for name, indexes := range map[string]bool{"whole": false, "indexes": true} {
		t.Run(name, func(t *testing.T) {
			transactional(t, func(s *scenario) {
				s.abortThenCommitAcks(s.producer(batching(3)), func(o *pulsar.ConsumerOptions) {
					o.Type, o.EnableBatchIndexAcknowledgment = pulsar.Shared, indexes
				})
			})
		})
	}
}

// abortThenCommitAcks acks three messages in a transaction that aborts, and when they have come again in one that commits.
func (s *scenario) abortThenCommitAcks(producer pulsar.Producer, option func(*pulsar.ConsumerOptions)) {
	consumer := s.consumer(option)
	s.sendAll(producer, numbered(0, 3)...)
	ackAll := func() pulsar.Transaction {
		transaction, messages := s.begin(), s.receiveN(consumer, 3)
		s.equal(texts(messages), numbers(0, 3), "messages")
		for _, message := range messages {
			s.must(consumer.AckWithTxn(message, transaction), "ack")
		}
		return transaction
	}
	s.end(ackAll().Abort)
	s.end(ackAll().Commit)
	consumer.Close()
	s.silent(s.consumer(option), "after the commit")
	s.equal(s.stats()["subscriptions"].(map[string]any)["sub"].(map[string]any)["msgBacklog"], 0, "backlog")
}

func TestAMessageBelongsToOneTransaction(t *testing.T) {
	transactional(t, func(s *scenario) {
		consumer := s.consumer(kind(pulsar.Shared))
		s.sendAll(s.producer(), numbered(0, 1)...)
		message, holder := s.receive(consumer), s.begin()
		s.must(consumer.AckWithTxn(message, holder), "ack")
		s.refused(consumer.AckWithTxn(message, s.begin()), "the ack of another transaction")
		s.end(holder.Abort)
		s.equal(string(s.receive(consumer).Payload()), 0, "message after the abort")
	})
}
