// Command clients uses what etcd's Go client offers beside plain calls, and prints what came of it.
//
// The same lines have to come from a kvserver node and from genuine etcd.
// "clients write KEY ENDPOINT..." only writes; see writers.go.
package main

import (
	"context"
	"fmt"
	"os"
	"sort"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/leasing"
	"go.etcd.io/etcd/client/v3/mirror"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/ordering"
)

func must(err error) {
	if err != nil {
		fmt.Println("failed:", err)
		os.Exit(1)
	}
}

func get(ctx context.Context, kv clientv3.KV, key string) string {
	answer, err := kv.Get(ctx, key)
	must(err)
	if len(answer.Kvs) == 0 {
		return "nothing"
	}
	return string(answer.Kvs[0].Value)
}

func locks(ctx context.Context, client *clientv3.Client) {
	counter := 0
	var all sync.WaitGroup
	for range 5 {
		all.Add(1)
		go func() {
			defer all.Done()
			session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
			must(err)
			defer session.Close()
			mutex := concurrency.NewMutex(session, "foreign/lock")
			for range 4 {
				must(mutex.Lock(ctx))
				seen := counter
				time.Sleep(time.Millisecond)
				counter = seen + 1
				must(mutex.Unlock(ctx))
			}
		}()
	}
	all.Wait()
	fmt.Println("locked", counter, "times")

	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	must(err)
	defer session.Close()
	other, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	must(err)
	defer other.Close()
	held := concurrency.NewMutex(session, "foreign/try")
	must(held.TryLock(ctx))
	fmt.Println("try a lock that is held:", concurrency.NewMutex(other, "foreign/try").TryLock(ctx))
}

func elections(ctx context.Context, client *clientv3.Client) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	must(err)
	defer session.Close()
	election := concurrency.NewElection(session, "foreign/election")
	seen := election.Observe(ctx)
	must(election.Campaign(ctx, "first"))
	must(election.Proclaim(ctx, "second"))
	last := ""
	for last != "second" {
		answer := <-seen
		last = string(answer.Kvs[0].Value)
	}
	leader, err := election.Leader(ctx)
	must(err)
	fmt.Println("observed", last, "and leads", string(leader.Kvs[0].Value))
	must(election.Resign(ctx))
	_, err = election.Leader(ctx)
	fmt.Println("after the resignation:", err)
}

func transactions(ctx context.Context, client *clientv3.Client) {
	_, err := client.Put(ctx, "foreign/account/a", "100")
	must(err)
	_, err = client.Put(ctx, "foreign/account/b", "0")
	must(err)
	var all sync.WaitGroup
	for range 10 {
		all.Add(1)
		go func() {
			defer all.Done()
			_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
				var a, b int
				fmt.Sscan(stm.Get("foreign/account/a"), &a)
				fmt.Sscan(stm.Get("foreign/account/b"), &b)
				stm.Put("foreign/account/a", fmt.Sprint(a-5))
				stm.Put("foreign/account/b", fmt.Sprint(b+5))
				return nil
			})
			must(err)
		}()
	}
	all.Wait()
	fmt.Println("accounts", get(ctx, client, "foreign/account/a"), get(ctx, client, "foreign/account/b"))
}

func leased(ctx context.Context, client *clientv3.Client, endpoint string) {
	first, closeFirst, err := leasing.NewKV(client, "foreign/leasing/")
	must(err)
	defer closeFirst()
	elsewhere, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	must(err)
	defer elsewhere.Close()
	second, closeSecond, err := leasing.NewKV(elsewhere, "foreign/leasing/")
	must(err)
	defer closeSecond()
	_, err = first.Put(ctx, "foreign/cached", "1")
	must(err)
	before := get(ctx, first, "foreign/cached")
	_, err = second.Put(ctx, "foreign/cached", "2")
	must(err)
	fmt.Println("cached", before, "then", get(ctx, first, "foreign/cached"))
}

func ordered(ctx context.Context, client *clientv3.Client) {
	kv := ordering.NewKV(client.KV, ordering.NewOrderViolationSwitchEndpointClosure(client))
	_, err := kv.Put(ctx, "foreign/ordered", "1")
	must(err)
	answer, err := kv.Get(ctx, "foreign/ordered", clientv3.WithSerializable())
	must(err)
	fmt.Println("ordered read", string(answer.Kvs[0].Value))
}

func namespaced(ctx context.Context, client *clientv3.Client) {
	kv := namespace.NewKV(client.KV, "foreign/space/")
	watcher := namespace.NewWatcher(client.Watcher, "foreign/space/")
	events := watcher.Watch(ctx, "k", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events
	_, err := kv.Put(ctx, "k1", "v")
	must(err)
	fmt.Println("watched", string((<-events).Events[0].Kv.Key), "stored", get(ctx, client, "foreign/space/k1"))
}

func mirrored(ctx context.Context, client *clientv3.Client) {
	for number := range 1500 {
		_, err := client.Put(ctx, fmt.Sprintf("foreign/mirror/%04d", number), "v")
		must(err)
	}
	syncer := mirror.NewSyncer(client, "foreign/mirror/", 0)
	answers, errors := syncer.SyncBase(ctx)
	count := 0
	for answer := range answers {
		count += len(answer.Kvs)
	}
	must(<-errors)
	updates := syncer.SyncUpdates(ctx)
	_, err := client.Put(ctx, "foreign/mirror/new", "w")
	must(err)
	fmt.Println("mirrored", count, "then", string((<-updates).Events[0].Kv.Key))
}

func named(ctx context.Context, client *clientv3.Client) {
	manager, err := endpoints.NewManager(client, "foreign/service")
	must(err)
	must(manager.AddEndpoint(ctx, "foreign/service/a", endpoints.Endpoint{Addr: "10.0.0.1:80", Metadata: "m"}))
	must(manager.AddEndpoint(ctx, "foreign/service/b", endpoints.Endpoint{Addr: "10.0.0.2:80"}))
	found, err := manager.List(ctx)
	must(err)
	addresses := []string{}
	for _, endpoint := range found {
		addresses = append(addresses, endpoint.Addr)
	}
	sort.Strings(addresses)
	fmt.Println("endpoints", strings.Join(addresses, " "))
}

func streamed(ctx context.Context, client *clientv3.Client) {
	answers, err := client.GetStream(ctx, "foreign/mirror/", clientv3.WithPrefix())
	must(err)
	whole, err := clientv3.GetStreamToGetResponse(answers)
	must(err)
	fmt.Println("streamed", len(whole.Kvs), "of", whole.Count)
}

func main() {
	if os.Args[1] == "write" {
		write(os.Args[2], os.Args[3:])
		return
	}
	endpoint := os.Args[1]
	ctx, cancel := context.WithTimeout(context.Background(), 60*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{endpoint}, DialTimeout: 10 * time.Second, RejectOldCluster: true,
	})
	if err != nil {
		fmt.Println("refused:", err)
		return
	}
	defer client.Close()
	locks(ctx, client)
	elections(ctx, client)
	transactions(ctx, client)
	leased(ctx, client, endpoint)
	ordered(ctx, client)
	namespaced(ctx, client)
	mirrored(ctx, client)
	named(ctx, client)
	streamed(ctx, client)
}
