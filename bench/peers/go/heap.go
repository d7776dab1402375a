package main

import (
	"os"
	"runtime"
	"runtime/debug"
)

const heapBytes = 384 << 20

// fixHeap makes collections rare, and takes the heap's page faults before anything is measured.
// On one core a collection stalls the clients, and with Go's default there are enough of them to be a broker's p99.
func fixHeap() {
	debug.SetGCPercent(-1)
	debug.SetMemoryLimit(heapBytes)
	pages := make([]byte, heapBytes*7/8)
	for i := 0; i < len(pages); i += os.Getpagesize() {
		pages[i] = 1
	}
	runtime.KeepAlive(pages)
	runtime.GC()
}
