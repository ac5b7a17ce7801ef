// Package robustness is one run in which the checkers of etcd's robustness suite judge kvserver.
// __main__.py beside this file makes a campaign of such runs.
package robustness

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"math/rand/v2"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap/zaptest"
)

var (
	programs  = flag.String("programs", "", "the folder with the programs etcd and persisted")
	folder    = flag.String("folder", "", "where result.json, the members' logs and the report go")
	number    = flag.Int("number", 0, "of the run: chooses fault, load and settings")
	faultName = flag.String("fault", "", "this fault, whatever the number")
)

const runTimeMax = 2 * time.Minute

// result has the facts of a run; RunResult in results.py explains them, and gives the verdict.
type result struct {
	Fault     string            `json:"fault"`
	Load      string            `json:"load"`
	Checks    map[string]string `json:"checks"`
	Error     string            `json:"error"`
	Slow      bool              `json:"slow"`
	Answered  [3]int            `json:"answered"`
	Failed    int               `json:"failed"`
	Events    int               `json:"events"`
	Leaders   int               `json:"leaders"`
	Transfers int               `json:"transfers"`
}

func (r *result) count(seen history, floor float64) {
	times := []time.Duration{seen.before, seen.during, seen.after, seen.done}
	for phase := range r.Answered {
		requests := traffic.CalculateStats(seen.reports, times[phase], times[phase+1])
		r.Answered[phase] = requests.Successes
		r.Failed += requests.Failures
		if phase == 0 {
			r.Slow = requests.QPS() < floor
		}
	}
	r.Events = traffic.CalculateWatchStats(seen.reports, seen.before, seen.done).Events
}

func chosenFault(t *testing.T) fault {
	if *faultName == "" {
		return faults[*number%len(faults)]
	}
	var names []string
	for _, f := range faults {
		names = append(names, f.name)
	}
	require.Contains(t, names, *faultName, "no such fault")
	return faults[slices.Index(names, *faultName)]
}

func TestRun(t *testing.T) {
	require.NotEmpty(t, *programs, "start this with `make campaign NAME=robustness`")
	// The numbers of faults and loads have no common divisor, so every pair has its turn.
	f, l, log := chosenFault(t), loads[*number%len(loads)], zaptest.NewLogger(t)
	c := newCluster(t, log, f.members, rand.New(rand.NewPCG(uint64(*number), 0)))
	defer c.kill(c.all()...)
	interrupt, release := signal.NotifyContext(t.Context(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	ctx, cancel := context.WithTimeout(interrupt, runTimeMax)
	defer cancel()

	var seen history
	facts := result{Fault: f.name, Load: l.name, Checks: map[string]string{}}
	trouble := c.start(ctx, c.all()...)
	if trouble == nil {
		seen, trouble = record(ctx, c, l, f)
	}
	if trouble == nil {
		facts.count(seen, l.rates.MinimalQPS)
		// Repeated, since a write that its client gave up on may still arrive. Members that differ go on differing.
		facts.Checks["hashes"] = validate.ResultFromError(until(ctx, "equal hashes", func(ctx context.Context) error {
			return client.CheckEndOfTestHashKV(ctx, c.processes)
		})).String()
	}
	trouble = errors.Join(trouble, c.kill(c.all()...), c.saveLogs(*folder))
	require.NoError(t, interrupt.Err(), "interrupted")
	release()

	unique := l.requests.ExpectUniqueRevision()
	evidence, err := report.NewTestReport(
		log, filepath.Join(*folder, "report"), c.dataDirs, &report.TrafficDetail{ExpectUniqueRevision: unique})
	require.NoError(t, err)
	evidence.SetClientReports(seen.reports)
	clean := false // stays so if a checker panics
	defer func() { require.NoError(t, evidence.Finalize(!clean, false)) }()

	logged, err := readLogs(c)
	require.NoError(t, err, trouble)
	requests, err := logged.forModel(t.TempDir())
	require.NoError(t, err, trouble)
	facts.Leaders, facts.Transfers = logged.Leaders, logged.Transfers
	judged := judge(log, validate.Config{ExpectRevisionUnique: unique}, seen.reports, requests)
	facts.Checks["linearization"] = judged.Linearization.String()
	facts.Checks["watch"] = judged.Watch.String()
	facts.Checks["serializable"] = judged.Serializable.String()
	if trouble = errors.Join(trouble, judged.Assumptions.Error()); trouble != nil {
		facts.Error = trouble.Error()
	}
	written, err := json.Marshal(facts)
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(*folder, "result.json"), written, 0o644))

	if order := judged.Linearization; order.Status == validate.Failure {
		require.NoError(t, porcupine.VisualizePath(order.Model, order.Info, filepath.Join(*folder, "history.html")))
	}
	require.NoError(t, errors.Join(trouble, judged.Error()))
	require.EqualValues(t, validate.Success, facts.Checks["hashes"])
	clean = true
}
