package robustness

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

const checkTimeMax = 2 * time.Minute

// judge returns what the suite's checkers say of a history.
//
// The search for an order can run out of time where many reads waited for one election. It is then repeated with a hint.
// Only a success counts from that: an order within narrower times is one within the true times too.
func judge(log *zap.Logger, config validate.Config, seen []report.ClientReport, logged []model.EtcdRequest) validate.RobustnessResult {
	judged := validate.ValidateAndReturnVisualize(log, config, seen, logged, checkTimeMax)
	if status := judged.Linearization.Status; status == validate.Timeout || status == validate.DeadlineExceeded {
		hinted := validate.ValidateAndReturnVisualize(log, config, pinReads(seen), logged, checkTimeMax)
		if hinted.Linearization.Status == validate.Success {
			return hinted
		}
	}
	return judged
}

// pinReads returns a copy in which each read takes only a moment of its true time: the last before a newer revision
// was answered to anybody.
func pinReads(reports []report.ClientReport) []report.ClientReport {
	const moment = int64(time.Microsecond)
	revision := func(operation *porcupine.Operation) int64 { return operation.Output.(model.MaybeEtcdResponse).Revision }
	reports = slices.Clone(reports)
	var answered []*porcupine.Operation
	for client := range reports {
		operations := slices.Clone(reports[client].KeyValue)
		reports[client].KeyValue = operations
		for at := range operations {
			if revision(&operations[at]) > 0 {
				answered = append(answered, &operations[at])
			}
		}
	}
	slices.SortFunc(answered, func(a, b *porcupine.Operation) int {
		return cmp.Or(cmp.Compare(revision(b), revision(a)), cmp.Compare(b.Return, a.Return))
	})
	latest := int64(math.MaxInt64)
	for _, operation := range answered {
		end := min(operation.Return, latest)
		if operation.Input.(model.EtcdRequest).Type == model.Range && end-moment > operation.Call {
			operation.Call, operation.Return = end-moment, end
		}
		latest = end - 2*moment
	}
	return reports
}
