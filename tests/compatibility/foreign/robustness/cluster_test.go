package robustness

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/coreos/go-semver/semver"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
)

const portsOfMember = 5 // as the framework counts them; the second is for peers, the last is unused

type member struct {
	e2e.EtcdProcess
	admin   *clientv3.Client // its requests are not recorded, so it writes no keys
	address string           // where the process listens for peers
	front   net.Listener     // where they call it; nil while it is down, so that they are refused
	logs    []e2e.LogsExpect // of each start
}

type cluster struct {
	processes *e2e.EtcdProcessCluster
	members   []*member
	network   network
	election  time.Duration
	dataDirs  map[string]string // also those of members that were replaced
	random    *rand.Rand
}

func loopback(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// reservePorts returns the first of a block of free ports. They lie below those that the system hands out, so nobody
// gets one while its member is down. The last one stays taken, which keeps other runs away from the block.
func reservePorts(t *testing.T) int {
	const block = 3 * portsOfMember
search:
	for range 100 {
		first := 12000 + block*rand.N(1000)
		for offset := block - 1; offset >= 0; offset-- {
			probe, err := net.Listen("tcp", loopback(first+offset))
			if err != nil {
				continue search
			}
			if offset == block-1 {
				t.Cleanup(func() { probe.Close() })
			} else {
				probe.Close()
			}
		}
		return first
	}
	t.Fatal("found no block of free ports")
	return 0
}

func oneOf[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

// newCluster prepares members with settings drawn by lot; none runs yet.
func newCluster(t *testing.T, log *zap.Logger, size int, random *rand.Rand) *cluster {
	e2e.BinPath.Etcd = filepath.Join(*programs, "etcd")
	// The framework would start the program ten times only to ask for this.
	e2e.GetVersionFromBinary = func(string) (*semver.Version, error) { return semver.NewVersion(version.Version) }
	config := e2e.DefaultConfig()
	config.Logger, config.ClusterSize, config.BasePort = log, size, reservePorts(t)
	server := &config.ServerConfig
	server.ElectionMs = oneOf[uint](random, 300, 500, 1000)
	server.TickMs = server.ElectionMs / 10
	server.SnapshotCount = oneOf[uint64](random, 50, 100, 1000)
	server.SnapshotCatchUpEntries = oneOf[uint64](random, 10, 100, 5000)
	server.WatchProgressNotifyInterval = 100 * time.Millisecond
	processes, err := e2e.InitEtcdProcessCluster(t, config)
	require.NoError(t, err)

	c := &cluster{processes: processes, random: random, dataDirs: map[string]string{}}
	c.election = time.Duration(server.ElectionMs) * time.Millisecond
	for number, process := range processes.Procs {
		its := process.Config()
		address := loopback(config.BasePort + number*portsOfMember + 3)
		require.NoError(t, e2e.PatchArgs(its.Args, "listen-peer-urls", "http://"+address))
		admin, err := clientv3.New(clientv3.Config{Endpoints: process.EndpointsGRPC(), Logger: zap.NewNop()})
		require.NoError(t, err)
		t.Cleanup(func() { admin.Close() })
		c.members = append(c.members, &member{EtcdProcess: process, admin: admin, address: address})
		c.network.peerURLs = append(c.network.peerURLs, its.PeerURL.String())
		c.dataDirs[fmt.Sprint(number)] = its.DataDirPath
	}
	return c
}

func (c *cluster) all() []int { return []int{0, 1, 2}[:len(c.members)] }

// other returns any member but the one given.
func (c *cluster) other(number int) int { return (number + oneOf(c.random, 1, 2)) % len(c.members) }

func (c *cluster) start(ctx context.Context, numbers ...int) error {
	var starts errgroup.Group
	for _, number := range numbers {
		starts.Go(func() (err error) {
			m := c.members[number]
			if m.front, err = net.Listen("tcp4", m.Config().PeerURL.Host); err != nil {
				return err
			}
			go c.network.serve(m.front, number, m.address)
			err = m.Start(ctx)
			m.logs = append(m.logs, m.Logs())
			return err
		})
	}
	return starts.Wait()
}

func (m *member) unplug() {
	m.front.Close()
	m.front = nil
}

// kill ends members at the same moment. It is an error if one that should run has ended already.
func (c *cluster) kill(numbers ...int) (err error) {
	for _, number := range numbers {
		m := c.members[number]
		if m.front != nil {
			m.unplug()
			if !m.IsRunning() {
				err = errors.Join(err, fmt.Errorf("member %d ended by itself", number))
			}
		}
		err = errors.Join(err, m.Kill())
	}
	for _, number := range numbers {
		err = errors.Join(err, c.members[number].Wait(context.Background()))
	}
	return err
}

// saveLogs writes what the members said into a folder. It is an error if one met an exception that it did not expect.
func (c *cluster) saveLogs(folder string) (err error) {
	for number, m := range c.members {
		said := ""
		for _, log := range m.logs {
			said += strings.Join(log.Lines(), "")
		}
		name := fmt.Sprintf("member-%d.log", number)
		err = errors.Join(err, os.WriteFile(filepath.Join(folder, name), []byte(said), 0o644))
		if strings.Contains(said, "Traceback (most recent call last)") {
			err = errors.Join(err, fmt.Errorf("a traceback in %s", name))
		}
	}
	return err
}

// until repeats an attempt until it succeeds or the context ends.
func until(ctx context.Context, what string, attempt func(context.Context) error) error {
	for {
		brief, cancel := context.WithTimeout(ctx, 3*time.Second)
		err := attempt(brief)
		cancel()
		if err == nil {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("waited in vain for %s: %w", what, err)
		case <-time.After(50 * time.Millisecond):
		}
	}
}

func (c *cluster) leader(ctx context.Context) (leader int, err error) {
	err = until(ctx, "a leader", func(ctx context.Context) error {
		for number, m := range c.members {
			status, err := m.admin.Status(ctx, m.Config().ClientURL)
			if err != nil || status.Leader == status.Header.MemberId {
				leader = number
				return err
			}
		}
		return errors.New("no member leads")
	})
	return leader, err
}

// progress waits until all of some members serve, and the clients have made more revisions since.
func (c *cluster) progress(ctx context.Context, revisions int64, numbers ...int) error {
	var newest int64
	reach := func(number int, goal int64) error {
		return until(ctx, fmt.Sprintf("member %d to go on", number), func(ctx context.Context) error {
			answer, err := c.members[number].admin.Get(ctx, "progress")
			if err != nil {
				return err
			}
			if newest = answer.Header.Revision; newest < goal {
				return fmt.Errorf("it is at revision %d of %d", newest, goal)
			}
			return nil
		})
	}
	for _, number := range numbers {
		if err := reach(number, 0); err != nil {
			return err
		}
	}
	return reach(numbers[0], newest+revisions)
}
