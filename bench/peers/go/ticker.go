package main

import (
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// ticker is a timerfd. An idle Go program rounds its own timers up to a millisecond, which would be in every latency.
type ticker struct {
	file  *os.File
	count [8]byte
}

func newTicker(every time.Duration) (*ticker, error) {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK|unix.TFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	interval := unix.NsecToTimespec(every.Nanoseconds())
	err = unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Interval: interval, Value: interval}, nil)
	return &ticker{file: os.NewFile(uintptr(fd), "timerfd")}, err
}

func (t *ticker) wait() error {
	_, err := t.file.Read(t.count[:])
	return err
}
