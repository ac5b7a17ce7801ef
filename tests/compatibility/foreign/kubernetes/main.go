// Command kubernetes uses the storage layer of Kubernetes' API server, and prints what came of it.
//
// The same lines have to come from a kvserver node and from genuine etcd, so nothing is printed that depends on time, and
// revisions only by how far they are from the first one. The arguments are endpoints, and whether to list by streams.
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
)

const patience = 60 * time.Second

// pods is the store of one kind of object, as the API server has one for each.
type pods struct {
	storage.Interface
	first uint64
}

func must(err error) {
	if err != nil {
		fmt.Println("failed:", err)
		os.Exit(1)
	}
}

// open connects as the API server does. Compactions are its own too; 0 means none.
func open(endpoints []string, compactionInterval time.Duration) (*pods, func()) {
	scheme := runtime.NewScheme()
	metav1.AddToGroupVersion(scheme, metav1.SchemeGroupVersion)
	must(example.AddToScheme(scheme))
	must(examplev1.AddToScheme(scheme))
	codec := serializer.NewCodecFactory(scheme).LegacyCodec(examplev1.SchemeGroupVersion)

	config := storagebackend.NewDefaultConfig("/registry", codec)
	config.Transport.ServerList = endpoints
	config.CompactionInterval = compactionInterval
	config.LeaseManagerConfig.MaxObjectCount = 10
	store, destroy, err := factory.Create(
		*config.ForResource(schema.GroupResource{Resource: "pods"}),
		func() runtime.Object { return &example.Pod{} },
		func() runtime.Object { return &example.PodList{} },
		"/pods",
	)
	must(err)
	return &pods{Interface: store}, destroy
}

// since tells how far a revision is from the first one.
func (p *pods) since(resourceVersion string) string {
	revision, err := strconv.ParseUint(resourceVersion, 10, 64)
	must(err)
	return fmt.Sprintf("%+d", int64(revision-p.first))
}

func main() {
	endpoints := strings.Split(os.Args[1], ",")
	must(utilfeature.DefaultMutableFeatureGate.Set("EtcdRangeStream=" + os.Args[2]))
	ctx, cancel := context.WithTimeout(context.Background(), 3*patience)
	defer cancel()

	p, destroy := open(endpoints, 0)
	defer destroy()
	first, err := p.GetCurrentResourceVersion(ctx)
	must(err)
	p.first = first

	objects(ctx, p)
	updates(ctx, p)
	lists(ctx, p)
	watches(ctx, p)
	leases(ctx, p, endpoints)
	health(ctx, p, endpoints)
	compactions(ctx, p, endpoints)
}
