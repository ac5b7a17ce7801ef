package robustness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
)

// revisionsOfPhase is how much clients must have written before a fault, during it where a majority is left, and after
// it. By the clock alone, a busy machine would make empty runs.
const revisionsOfPhase = 30

// harm does something to a member, and undoes it.
type harm func(ctx context.Context, c *cluster, victim int) error

type fault struct {
	name    string
	members int
	harm    harm // is given the leader
}

var singleFaults = []fault{
	{"kill-leader", 3, kill},
	{"kill-follower", 3, toFollower(kill)},
	{"kill-all", 3, killAll},
	{"pause-leader", 3, pause},
	{"replace-leader", 3, replace},
	{"replace-follower", 3, toFollower(replace)},
	{"delay", 3, disturb(condition{delayMax: 400 * time.Millisecond})},
	{"drop", 3, disturb(condition{loss: 0.05})},
	{"cut-leader", 3, cut},
	{"cut-leader-one-way", 3, cutOneWay},
	{"cut-follower", 3, toFollower(cut)},
}

var faults = slices.Concat(singleFaults, []fault{{"several", 3, several}, {"kill-lone-member", 1, killAll}})

func (f fault) inject(ctx context.Context, c *cluster) error {
	leader, err := c.leader(ctx)
	if err != nil {
		return err
	}
	c.processes.Cfg.Logger.Sugar().Infof("fault %s; member %d leads", f.name, leader)
	return f.harm(ctx, c, leader)
}

func toFollower(do harm) harm {
	return func(ctx context.Context, c *cluster, leader int) error { return do(ctx, c, c.other(leader)) }
}

// several gives the members no time to catch up between its faults.
func several(ctx context.Context, c *cluster, _ int) error {
	for range 3 {
		if err := oneOf(c.random, singleFaults...).inject(ctx, c); err != nil {
			return err
		}
	}
	return nil
}

func kill(ctx context.Context, c *cluster, victim int) error {
	return errors.Join(c.kill(victim), c.progress(ctx, revisionsOfPhase, c.other(victim)), c.start(ctx, victim))
}

func killAll(ctx context.Context, c *cluster, _ int) error {
	return errors.Join(c.kill(c.all()...), c.start(ctx, c.all()...))
}

func pause(ctx context.Context, c *cluster, victim int) error {
	m := c.members[victim]
	return errors.Join(m.Pause(), c.progress(ctx, revisionsOfPhase, c.other(victim)), m.Resume())
}

// replace removes a member while it serves clients, and adds an empty one at its addresses.
func replace(ctx context.Context, c *cluster, victim int) error {
	m, admin := c.members[victim], c.members[c.other(victim)].admin
	its := m.Config()
	status, err := m.admin.Status(ctx, its.ClientURL)
	if err != nil {
		return err
	}
	id := status.Header.MemberId
	err = until(ctx, "the removal", func(ctx context.Context) error {
		_, err := admin.MemberRemove(ctx, id)
		return unlessDone(err, rpctypes.ErrMemberNotFound)
	})
	if err != nil {
		return err
	}
	if err := m.Wait(ctx); err != nil {
		return fmt.Errorf("the removed member goes on: %w", err)
	}
	m.unplug()
	aside := fmt.Sprintf("%s-%x", its.DataDirPath, id)
	if err := os.Rename(its.DataDirPath, aside); err != nil {
		return err
	}
	c.dataDirs[fmt.Sprintf("%d-removed-%x", victim, id)] = aside
	if err := c.progress(ctx, revisionsOfPhase, c.other(victim)); err != nil {
		return err
	}
	err = until(ctx, "a place for the new member", func(ctx context.Context) error {
		_, err := admin.MemberAdd(ctx, []string{its.PeerURL.String()})
		return unlessDone(err, rpctypes.ErrPeerURLExist)
	})
	return errors.Join(err, e2e.PatchArgs(its.Args, "initial-cluster-state", "existing"), c.start(ctx, victim))
}

// unlessDone drops the error which says that an earlier attempt succeeded.
func unlessDone(err, done error) error {
	if errors.Is(err, done) {
		return nil
	}
	return err
}

// disturb puts all links into one condition.
func disturb(link condition) harm {
	return func(ctx context.Context, c *cluster, leader int) error {
		return c.suffer(ctx, leader, func(_, _ int) condition { return link })
	}
}

func cut(ctx context.Context, c *cluster, victim int) error {
	return c.suffer(ctx, c.other(victim), func(from, to int) condition {
		return condition{cut: from == victim || to == victim}
	})
}

func cutOneWay(ctx context.Context, c *cluster, victim int) error {
	deaf := oneOf(c.random, true, false)
	return c.suffer(ctx, c.other(victim), func(from, to int) condition {
		return condition{cut: deaf && to == victim || !deaf && from == victim}
	})
}

// suffer keeps up trouble on the network until every election timeout has run out, and a witness has seen more writes.
func (c *cluster) suffer(ctx context.Context, witness int, trouble conditions) error {
	before := c.network.hit.Load()
	c.network.trouble.Store(&trouble)
	defer c.network.trouble.Store(nil)
	time.Sleep(2 * c.election)
	return errors.Join(c.progress(ctx, revisionsOfPhase, witness), until(ctx, "the fault", func(context.Context) error {
		if c.network.hit.Load() == before {
			return errors.New("it has met no traffic")
		}
		return nil
	}))
}
