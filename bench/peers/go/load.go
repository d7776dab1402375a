package main

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// A payload begins with the numbers of its round and of its message, 32 bits each.
	headBytes = 8
	// How long a round waits for a second delivery after the last message has come.
	afterglow = 200 * time.Millisecond
)

// record is what happened to one message. Times are nanoseconds since the round began; 0 is never.
type record struct{ Receipt, Delivery, Deliveries int64 }

type load struct {
	shape
	rate        int // messages a second in this round
	publish     publish
	ticks       *ticker
	keys        []string
	pattern     []byte
	outstanding atomic.Int64

	lock    sync.Mutex // for all below
	round   uint32
	began   time.Time
	seen    []record
	events  int // receipts and first deliveries
	strange int // deliveries that are altered or not of this round
}

func newLoad(s shape) (*load, error) {
	ticks, err := newTicker(time.Duration(s.tick) * time.Microsecond)
	l := &load{shape: s, ticks: ticks, pattern: make([]byte, s.size)}
	for device := range s.devices {
		l.keys = append(l.keys, fmt.Sprintf("d%07d", device))
	}
	for i := range l.pattern {
		l.pattern[i] = byte(i)
	}
	return l, err
}

// run is one round: load for lead and measured, the wait for what is outstanding, and the records.
func (l *load) run(lead, measured time.Duration) error {
	l.lock.Lock()
	l.round++
	l.seen = make([]record, l.due(lead+measured))
	l.events, l.strange, l.began = 0, 0, time.Now()
	l.lock.Unlock()

	sent, err := l.offer(0, lead)
	if err != nil {
		return err
	}
	fmt.Println("begin")
	if sent, err = l.offer(sent, lead+measured); err != nil {
		return err
	}
	fmt.Println("end")
	l.drain(sent)
	return l.report(sent)
}

// due is the number of messages that are due before a time: message i is due at i / rate.
func (l *load) due(elapsed time.Duration) int {
	return int((elapsed.Microseconds()*int64(l.rate) + 999_999) / 1_000_000)
}

// offer sends, at each tick until a time, what is due and fits into the window. It returns the next message's number.
func (l *load) offer(next int, until time.Duration) (int, error) {
	for {
		elapsed := time.Since(l.began)
		for due := l.due(min(elapsed, until)); next < due && l.outstanding.Load() < int64(l.window); next++ {
			l.send(next)
			if elapsed < until && time.Since(l.began) >= until {
				return next + 1, nil
			}
		}
		if elapsed >= until {
			return next, nil
		}
		if err := l.ticks.wait(); err != nil {
			return next, err
		}
	}
}

// send gives a device the topic and the client that vela-bench gives it.
func (l *load) send(number int) {
	device := number % l.devices
	topic := device % l.topics
	payload := bytes.Clone(l.pattern)
	binary.BigEndian.PutUint32(payload, l.round)
	binary.BigEndian.PutUint32(payload[4:], uint32(number))
	l.outstanding.Add(1)
	l.publish((device/l.topics+topic)%l.clients, topic, l.keys[device], payload)
}

func (l *load) answered(payload []byte, err error) {
	l.outstanding.Add(-1)
	l.lock.Lock()
	defer l.lock.Unlock()
	if err != nil {
		fmt.Fprintln(os.Stderr, "no receipt:", err)
	} else if message := l.find(payload); message != nil {
		message.Receipt = int64(time.Since(l.began))
		l.events++
	}
}

func (l *load) delivered(payload []byte) {
	l.lock.Lock()
	defer l.lock.Unlock()
	if message := l.find(payload); message == nil {
		l.strange++
	} else if message.Deliveries++; message.Deliveries == 1 {
		message.Delivery = int64(time.Since(l.began))
		l.events++
	}
}

// find returns nil for a payload that is altered or not of this round.
func (l *load) find(payload []byte) *record {
	if len(payload) != l.size || !bytes.Equal(payload[headBytes:], l.pattern[headBytes:]) {
		return nil
	}
	round, number := binary.BigEndian.Uint32(payload), int(binary.BigEndian.Uint32(payload[4:]))
	if round != l.round || number >= len(l.seen) {
		return nil
	}
	return &l.seen[number]
}

// drain waits until each message has its receipt and its delivery, or until nothing has come for the patience.
func (l *load) drain(sent int) {
	patience := time.Duration(l.patience) * time.Millisecond
	for known, progress := 0, time.Now(); known < 2*sent && time.Since(progress) < patience; time.Sleep(10 * time.Millisecond) {
		l.lock.Lock()
		if l.events > known {
			known, progress = l.events, time.Now()
		}
		l.lock.Unlock()
	}
	time.Sleep(afterglow)
}

func (l *load) report(sent int) error {
	l.lock.Lock()
	defer l.lock.Unlock()
	data, err := binary.Append(nil, binary.NativeEndian, l.seen[:sent])
	if err != nil {
		return err
	}
	if err := os.WriteFile(l.records, data, 0o644); err != nil {
		return err
	}
	fmt.Println("done", sent, l.strange)
	return nil
}
