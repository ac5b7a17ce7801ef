package main

import (
	"context"
	"fmt"
	"strconv"
	"time"

	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
)

func (p *pods) watch(ctx context.Context, key string, options storage.ListOptions) watch.Interface {
	options.Recursive = true
	options.Predicate = storage.Everything
	options.Predicate.AllowWatchBookmarks = true
	watching, err := p.Watch(ctx, key, options)
	must(err)
	return watching
}

// next returns the next event that is no bookmark, unless one is wanted.
func next(watching watch.Interface, bookmark bool) watch.Event {
	deadline := time.After(patience)
	for {
		select {
		case event, open := <-watching.ResultChan():
			if !open {
				must(fmt.Errorf("the watch ended"))
			}
			if event.Type == watch.Error || (event.Type == watch.Bookmark) == bookmark {
				return event
			}
		case <-deadline:
			must(fmt.Errorf("no event came"))
		}
	}
}

func (p *pods) told(event watch.Event) string {
	if status, isStatus := event.Object.(*metav1.Status); isStatus {
		return fmt.Sprintf("%s %s %s", event.Type, status.Reason, digits.ReplaceAllString(status.Message, "N"))
	}
	object := event.Object.(*example.Pod)
	return fmt.Sprintf("%s %s%s on %q", event.Type, object.Name, p.since(object.ResourceVersion), object.Spec.NodeName)
}

func revisionOf(event watch.Event) uint64 {
	object, err := meta.Accessor(event.Object)
	must(err)
	revision, err := strconv.ParseUint(object.GetResourceVersion(), 10, 64)
	must(err)
	return revision
}

func watches(ctx context.Context, p *pods) {
	start, err := p.GetCurrentResourceVersion(ctx)
	must(err)
	options := storage.ListOptions{ResourceVersion: fmt.Sprint(start), ProgressNotify: true}
	live := p.watch(ctx, "/pods", options)
	defer live.Stop()

	p.create(ctx, pod("watched"), 0)
	_, err = p.update(ctx, "watched", nil, func(watched *example.Pod) error { watched.Spec.NodeName = "n2"; return nil })
	must(err)
	must(p.Delete(ctx, at("watched"), &example.Pod{}, nil, storage.ValidateAllObjectFunc, nil, storage.DeleteOptions{}))
	for range 3 {
		fmt.Println("live:", p.told(next(live, false)))
	}
	late := p.watch(ctx, "/pods/shop", options)
	defer late.Stop()
	for range 3 {
		fmt.Println("late:", p.told(next(late, false)))
	}

	// A write elsewhere moves the revision on. Watchers learn of that by bookmarks: by themselves, and when asked for.
	current, err := p.GetCurrentResourceVersion(ctx)
	must(err)
	for revisionOf(next(live, true)) < current {
	}
	fmt.Println("a bookmark came by itself")
	p.create(ctx, pod("marked"), 0)
	fmt.Println("live:", p.told(next(live, false)))
	current, err = p.GetCurrentResourceVersion(ctx)
	must(err)
	must(p.RequestWatchProgress(ctx))
	for revisionOf(next(live, true)) < current {
		must(p.RequestWatchProgress(ctx))
	}
	fmt.Println("a bookmark came when asked for")

	yes := true
	initial := p.watch(ctx, "/pods", storage.ListOptions{
		SendInitialEvents: &yes, ResourceVersionMatch: metav1.ResourceVersionMatchNotOlderThan, ProgressNotify: true,
	})
	defer initial.Stop()
	count := 0
	for {
		event := <-initial.ResultChan()
		if event.Type == watch.Bookmark {
			object, err := meta.Accessor(event.Object)
			must(err)
			fmt.Println("initial events:", count, "then", object.GetAnnotations(), p.since(object.GetResourceVersion()))
			break
		}
		count++
	}
}
