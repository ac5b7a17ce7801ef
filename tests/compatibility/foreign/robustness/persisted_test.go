package robustness

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/storage/datadir"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// persisted is what persisted.py prints.
type persisted struct {
	Requests []struct {
		Field   protoreflect.Name
		Message []byte
	}
	Leaders   int
	Transfers int
}

func readLogs(c *cluster) (found persisted, err error) {
	reader := exec.Command(filepath.Join(*programs, "persisted"), slices.Collect(maps.Values(c.dataDirs))...)
	reader.Stderr = os.Stderr
	printed, err := reader.Output()
	if err != nil {
		return found, fmt.Errorf("the members' logs give no history: %w", err)
	}
	err = json.Unmarshal(printed, &found)
	return found, err
}

// forModel returns the requests as the checkers take them. They go through a log in etcd's format, so that it is the
// suite which says what each one means.
func (p persisted) forModel(scratch string) ([]model.EtcdRequest, error) {
	var entries []*raftpb.Entry
	for position, request := range p.Requests {
		whole := new(etcdserverpb.InternalRaftRequest).ProtoReflect()
		part := whole.Mutable(whole.Descriptor().Fields().ByName(request.Field)).Message()
		if err := proto.Unmarshal(request.Message, part.Interface()); err != nil {
			return nil, err
		}
		data, err := proto.Marshal(whole.Interface())
		if err != nil {
			return nil, err
		}
		entries = append(entries, &raftpb.Entry{Index: new(uint64(position + 1)), Data: data})
	}
	wal.SegmentSizeBytes = 1 << 20
	log, err := wal.Create(zap.NewNop(), datadir.ToWALDir(scratch), nil)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(log.Save(&raftpb.HardState{}, entries), log.Close()); err != nil {
		return nil, err
	}
	return report.PersistedRequests(zap.NewNop(), []string{scratch})
}
