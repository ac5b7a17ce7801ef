package robustness

import (
	"bufio"
	"bytes"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// condition says what happens to bytes on their way from one member to another.
type condition struct {
	delayMax time.Duration
	loss     float64 // the share of pieces that are dropped, each with the rest of its connection, as TCP has no gaps
	cut      bool    // nothing arrives; afterwards the connection goes on, or turns out to be broken
}

type conditions func(from, to int) condition

// network relays all traffic between members. The suite's own proxy stands in front of one member and does not know who
// calls, so it cannot stop what that member sends over connections that it opened itself.
type network struct {
	peerURLs []string // as advertised, by member
	trouble  atomic.Pointer[conditions]
	hit      atomic.Int64 // pieces that were delayed, dropped or held
}

func (n *network) between(from, to int) condition {
	if trouble := n.trouble.Load(); trouble != nil {
		return (*trouble)(from, to)
	}
	return condition{}
}

// serve passes connections on to a member until the listener is closed.
func (n *network) serve(front net.Listener, member int, address string) {
	for {
		caller, err := front.Accept()
		if err != nil {
			return
		}
		go n.relay(caller, member, address)
	}
}

func (n *network) relay(caller net.Conn, to int, address string) {
	defer caller.Close()
	var head bytes.Buffer
	request, err := http.ReadRequest(bufio.NewReader(io.TeeReader(caller, &head)))
	if err != nil {
		return
	}
	from := slices.Index(n.peerURLs, request.Header.Get("X-PeerURLs"))
	called, err := net.Dial("tcp", address)
	if err != nil {
		return
	}
	var both sync.WaitGroup
	both.Go(func() { n.carry(io.MultiReader(&head, caller), called, from, to) })
	both.Go(func() { n.carry(called, caller, to, from) })
	both.Wait()
}

// carry moves one direction of a connection. Its end is as late as its bytes are.
func (n *network) carry(source io.Reader, sink net.Conn, from, to int) {
	defer sink.Close()
	piece := make([]byte, 64<<10)
	for {
		size, ended := source.Read(piece)
		if !n.passes(from, to) {
			size, ended = rand.N(max(size, 1)), io.ErrUnexpectedEOF
		}
		if _, err := sink.Write(piece[:size]); err != nil || ended != nil {
			return
		}
	}
}

// passes holds a piece back for as long as the link does, and returns whether it arrives whole.
func (n *network) passes(from, to int) bool {
	switch link := n.between(from, to); {
	case link.cut:
		n.hit.Add(1)
		for n.between(from, to).cut {
			time.Sleep(20 * time.Millisecond)
		}
		return rand.N(2) == 0
	case rand.Float64() < link.loss:
		n.hit.Add(1)
		return false
	case link.delayMax > 0:
		n.hit.Add(1)
		// Mostly short: the suite's clients give up after 200 ms, and write no more until a read has succeeded.
		delay := rand.N(link.delayMax)
		if rand.N(20) > 0 {
			delay /= 20
		}
		time.Sleep(delay)
	}
	return true
}
