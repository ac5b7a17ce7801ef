package robustness

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

type load struct {
	name     string
	requests traffic.Traffic
	rates    *traffic.KeyValue
}

// loads are those of the suite's exploratory runs.
var loads = []load{
	{"etcd-leases", traffic.EtcdPutDeleteLease, &traffic.KeyValueMedium},
	{"kubernetes-high", traffic.Kubernetes, &traffic.KeyValueHigh},
	{"kubernetes", traffic.Kubernetes, &traffic.KeyValueMedium},
	{"etcd-high", traffic.EtcdPut, &traffic.KeyValueHigh},
}

// history is what clients saw, and when the phases of the run began.
type history struct {
	reports                     []report.ClientReport
	before, during, after, done time.Duration
}

// during lets the suite's clients read, write, watch and compact while something happens. The suite's SimulateTraffic
// would end the test where a run is slow or an election meets its last write, and leave the history unchecked.
func (l load) during(ctx context.Context, endpoints []string, clients *client.ClientSet, happen func() error) error {
	var running sync.WaitGroup
	defer running.Wait()
	finish := make(chan struct{})
	defer close(finish)
	pace := rate.NewLimiter(rate.Limit(l.rates.MaximalQPS), l.rates.BurstableQPS)
	keys, objects := traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	writers := traffic.RunTrafficLoopParam{
		QPSLimiter: pace, KeyStore: keys, Storage: objects, Finish: finish,
		IDs: clients.IdentityProvider(), LeaseIDStorage: identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(l.rates.MaxNonUniqueRequestConcurrency),
	}
	watchers := traffic.RunWatchLoopParam{
		QPSLimiter: pace, KeyStore: keys, Storage: objects, Finish: finish,
		Config: traffic.WatchDefault, Logger: zap.NewNop(),
	}
	compactor := traffic.RunCompactLoopParam{Period: traffic.CompactionDefault.Period, Finish: finish}
	return errors.Join(
		traffic.SimulateKeyValueTraffic(ctx, &running, l.rates, endpoints, clients, l.requests, writers),
		traffic.SimulateWatchTraffic(ctx, &running, &watchers.Config, endpoints, clients, l.requests, watchers),
		traffic.SimulateCompactionTraffic(ctx, &running, &traffic.CompactionDefault, endpoints, clients, l.requests, compactor),
		happen(),
	)
}

// record puts a running cluster through a fault under load. It returns the history also with an error.
func record(ctx context.Context, c *cluster, l load, f fault) (seen history, err error) {
	endpoints, zero := c.processes.EndpointsGRPC(), time.Now()
	clients := client.NewSet(identity.NewIDProvider(), zero)
	defer func() { seen.reports = clients.Reports() }()
	// The checkers need a read of the empty store first, and a write that succeeds last.
	own, err := clients.NewClient(endpoints)
	if err != nil {
		return seen, err
	}
	err = until(ctx, "the first read", func(ctx context.Context) error {
		_, err := own.Get(ctx, "last-write")
		return err
	})
	if err != nil {
		return seen, err
	}

	last, watched := make(chan int64, 1), make(chan error, 1)
	go func() {
		watched <- client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: endpoints, MaxRevisionChan: last, ClientSet: clients,
		})
	}()
	calm := func() error {
		err := c.progress(ctx, revisionsOfPhase, c.all()...)
		time.Sleep(time.Duration(400+c.random.IntN(300)) * time.Millisecond)
		return err
	}
	seen.before = time.Since(zero)
	err = l.during(ctx, endpoints, clients, func() error {
		if err := calm(); err != nil {
			return err
		}
		seen.during = time.Since(zero)
		if err := f.inject(ctx, c); err != nil {
			return err
		}
		seen.after = time.Since(zero)
		return calm()
	})
	seen.done = time.Since(zero)
	if err != nil {
		return seen, err
	}

	err = until(ctx, "the last write", func(ctx context.Context) error {
		answer, err := own.Put(ctx, "last-write", fmt.Sprint(clients.IdentityProvider().NewRequestID()))
		if err == nil {
			last <- answer.Header.Revision
		}
		return err
	})
	select {
	case err = <-watched:
	case <-ctx.Done():
		err = errors.Join(err, errors.New("not every member told its watcher of the last write"))
	}
	return seen, err
}
