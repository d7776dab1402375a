// The load of `scripts/compare peers` under the official Go clients of Apache Pulsar and of NATS.
//
// It publishes and consumes, and records when each receipt and each delivery came. It judges nothing:
// bench/compare/clients.py has the commands that it reads and the records that it writes.
package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"time"
)

// shape is the load as the command line describes it.
type shape struct {
	url, records                                                   string
	size, clients, topics, devices, window, tick, patience, linger int
}

// publish sends a message without waiting.
type publish func(client, topic int, key string, payload []byte)

// observer is told what the clients receive.
type observer interface {
	// answered is called once for each message: with nil for its receipt, or with the reason why none comes.
	answered(payload []byte, err error)
	// delivered is called before a message is acknowledged.
	delivered(payload []byte)
}

// connect opens all producers and consumers.
type connect func(s shape, to observer) (publish, error)

var protocols = map[string]connect{"pulsar": connectPulsar, "floor": connectFloor, "nats": connectNATS, "nats-ack-all": connectNATSAckAll}

func main() {
	var s shape
	protocol := flag.String("protocol", "", "pulsar, floor (vela-bench floor), nats or nats-ack-all")
	flag.StringVar(&s.url, "url", "", "address of the broker")
	flag.StringVar(&s.records, "records", "", "file for the records of the last round")
	flag.IntVar(&s.size, "size", 0, "bytes of a payload")
	flag.IntVar(&s.clients, "clients", 0, "publishing connections")
	flag.IntVar(&s.topics, "topics", 0, "topics or streams")
	flag.IntVar(&s.devices, "devices", 0, "keys")
	flag.IntVar(&s.window, "window", 0, "most messages without a receipt, over all clients")
	flag.IntVar(&s.tick, "tick-us", 0, "microseconds between two looks at the schedule")
	flag.IntVar(&s.patience, "patience-ms", 0, "milliseconds without progress after which a round ends")
	flag.IntVar(&s.linger, "linger-ms", 0, "milliseconds for which a producer collects a batch; 0: no batches")
	flag.Parse()
	if protocols[*protocol] == nil || s.size < headBytes || min(s.clients, s.topics, s.devices, s.window, s.tick) < 1 {
		flag.Usage()
		os.Exit(2)
	}
	fixHeap()
	must(serve(s, protocols[*protocol]))
}

// must ends the program at an error.
func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// serve runs one round for each line of standard input.
func serve(s shape, open connect) error {
	l, err := newLoad(s)
	if err != nil {
		return err
	}
	if l.publish, err = open(s, l); err != nil {
		return fmt.Errorf("cannot set up %s: %w", s.url, err)
	}
	fmt.Println("ready")
	for {
		var lead, measured int64
		if _, err := fmt.Scanln(&lead, &measured, &l.rate); err == io.EOF {
			return nil
		} else if err != nil {
			return fmt.Errorf("a command is two numbers of milliseconds and a rate: %w", err)
		}
		if err := l.run(time.Duration(lead)*time.Millisecond, time.Duration(measured)*time.Millisecond); err != nil {
			return err
		}
	}
}
