package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"sync"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
)

var digits = regexp.MustCompile(`\d+`)

func pod(name string) *example.Pod {
	return &example.Pod{ObjectMeta: metav1.ObjectMeta{Name: name, Namespace: "shop", UID: types.UID("uid of " + name)}}
}

func at(name string) string { return "/pods/shop/" + name }

// why tells an error by its reason and its text, without the revisions in it.
func why(err error) string {
	if err == nil {
		return "no error"
	}
	return fmt.Sprintf("%s %s", apierrors.ReasonForError(err), digits.ReplaceAllString(err.Error(), "N"))
}

func (p *pods) create(ctx context.Context, object *example.Pod, seconds uint64) *example.Pod {
	created := &example.Pod{}
	must(p.Create(ctx, at(object.Name), object, created, seconds))
	return created
}

// update changes a pod by a function until no other writer comes between.
func (p *pods) update(ctx context.Context, name string, conditions *storage.Preconditions, change func(*example.Pod) error) (*example.Pod, error) {
	updated := &example.Pod{}
	err := p.GuaranteedUpdate(ctx, at(name), updated, false, conditions,
		storage.SimpleUpdate(func(old runtime.Object) (runtime.Object, error) {
			object := old.(*example.Pod)
			return object, change(object)
		}), nil)
	return updated, err
}

func objects(ctx context.Context, p *pods) {
	web := p.create(ctx, pod("web"), 0)
	fmt.Println("created", web.Name, p.since(web.ResourceVersion))
	fmt.Println("again:", why(p.Create(ctx, at("web"), pod("web"), nil, 0)))

	found := &example.Pod{}
	must(p.Get(ctx, at("web"), storage.GetOptions{}, found))
	fmt.Println("found", found.Name, found.UID, p.since(found.ResourceVersion))
	fmt.Println("absent:", why(p.Get(ctx, at("db"), storage.GetOptions{}, found)))
	must(p.Get(ctx, at("db"), storage.GetOptions{IgnoreNotFound: true}, found))
	fmt.Printf("absent, ignored: %q\n", found.Name)
	fmt.Println("from the future:", why(p.Get(ctx, at("web"), storage.GetOptions{ResourceVersion: "1000000"}, found)))

	deletion := func(name string, conditions *storage.Preconditions, valid error, cached runtime.Object) string {
		deleted := &example.Pod{}
		check := func(context.Context, runtime.Object) error { return valid }
		err := p.Delete(ctx, at(name), deleted, conditions, check, cached, storage.DeleteOptions{})
		return fmt.Sprintf("%q, %s", deleted.Name, why(err))
	}
	fmt.Println("delete with another uid:", deletion("web", storage.NewUIDPreconditions("other"), nil, nil))
	fmt.Println("delete refused:", deletion("web", nil, errors.New("not today"), nil))
	_, err := p.update(ctx, "web", nil, func(web *example.Pod) error { web.Spec.NodeName = "n1"; return nil })
	must(err)
	fmt.Println("delete what is known in an old state:", deletion("web", storage.NewUIDPreconditions("uid of web"), nil, web))
	fmt.Println("delete again:", deletion("web", nil, nil, nil))
}

func updates(ctx context.Context, p *pods) {
	before := p.create(ctx, pod("counter"), 0)
	same, err := p.update(ctx, "counter", nil, func(*example.Pod) error { return nil })
	must(err)
	fmt.Println("an update without a change writes nothing:", same.ResourceVersion == before.ResourceVersion)
	_, err = p.update(ctx, "counter", nil, func(*example.Pod) error { return errors.New("changed my mind") })
	fmt.Println("update given up:", why(err))
	_, err = p.update(ctx, "nobody", nil, func(*example.Pod) error { return nil })
	fmt.Println("update of nothing:", why(err))
	_, err = p.update(ctx, "counter", storage.NewUIDPreconditions("other"), func(*example.Pod) error { return nil })
	fmt.Println("update with another uid:", why(err))

	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for range 25 {
				_, err := p.update(ctx, "counter", nil, func(counter *example.Pod) error { counter.Generation++; return nil })
				must(err)
			}
		})
	}
	all.Wait()
	counted := &example.Pod{}
	must(p.Get(ctx, at("counter"), storage.GetOptions{}, counted))
	fmt.Println("8 writers counted to", counted.Generation, p.since(counted.ResourceVersion))
	must(p.Delete(ctx, at("counter"), counted, nil, storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{}))
}
