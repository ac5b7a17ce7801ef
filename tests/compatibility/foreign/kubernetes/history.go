package main

import (
	"context"
	"fmt"
	"sort"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

// leases shows that objects with a time to live share leases, ten each, and vanish.
func leases(ctx context.Context, p *pods, endpoints []string) {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	must(err)
	defer client.Close()
	for number := range 25 {
		p.create(ctx, pod(fmt.Sprintf("event-%02d", number)), 1000)
	}
	granted, err := client.Leases(ctx)
	must(err)
	shares := []int{}
	for _, lease := range granted.Leases {
		answer, err := client.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		must(err)
		shares = append(shares, len(answer.Keys))
	}
	sort.Ints(shares)
	fmt.Println("objects by lease:", shares)

	start, err := p.GetCurrentResourceVersion(ctx)
	must(err)
	watching := p.watch(ctx, "/pods", storage.ListOptions{ResourceVersion: fmt.Sprint(start)})
	defer watching.Stop()
	p.create(ctx, pod("short"), 1)
	fmt.Println("short:", p.told(next(watching, false)))
	fmt.Println("short:", p.told(next(watching, false)))
}

func health(ctx context.Context, p *pods, endpoints []string) {
	config := storagebackend.Config{Prefix: "/registry"}
	config.Transport.ServerList = endpoints
	prober, err := factory.CreateProber(config)
	must(err)
	fmt.Println("probe:", why(prober.Probe(ctx)))
	must(prober.Close())
	monitor, err := factory.CreateMonitor(config)
	must(err)
	measured, err := monitor.Monitor(ctx)
	must(err)
	fmt.Println("has a size:", measured.Size > 0)
	must(monitor.Close())
	stats, err := p.Stats(ctx)
	must(err)
	fmt.Println("objects:", stats.ObjectCount)
}

// compactions lets the API server's own compactor run, and asks for what is gone then.
func compactions(ctx context.Context, p *pods, endpoints []string) {
	old, err := p.GetCurrentResourceVersion(ctx)
	must(err)
	page, err := p.list(ctx, "/pods", storage.ListOptions{Predicate: limited(2, "")})
	must(err)
	_, err = p.update(ctx, "a", nil, func(a *example.Pod) error { a.Spec.NodeName = "n3"; return nil })
	must(err)

	compacting, destroy := open(endpoints, 200*time.Millisecond)
	defer destroy()
	deadline := time.Now().Add(patience)
	for compacting.CompactRevision() <= int64(old) {
		if time.Now().After(deadline) {
			must(fmt.Errorf("nothing was compacted"))
		}
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println("the next page, too late:", why(second(p.list(ctx, "/pods", storage.ListOptions{Predicate: limited(2, page.Continue)}))))
	options := storage.ListOptions{ResourceVersion: fmt.Sprint(old), ResourceVersionMatch: "Exact"}
	fmt.Println("a list of the past:", why(second(p.list(ctx, "/pods", options))))
	past := p.watch(ctx, "/pods", storage.ListOptions{ResourceVersion: fmt.Sprint(old)})
	defer past.Stop()
	fmt.Println("a watch from the past:", p.told(next(past, false)))
	found := &example.Pod{}
	must(p.Get(ctx, at("a"), storage.GetOptions{}, found))
	fmt.Println("the present:", found.Name, found.Spec.NodeName)
}

func second(_ *example.PodList, err error) error { return err }
