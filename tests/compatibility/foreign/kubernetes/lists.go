package main

import (
	"context"
	"fmt"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
)

const many = 2500

func (p *pods) list(ctx context.Context, key string, options storage.ListOptions) (*example.PodList, error) {
	found := &example.PodList{}
	if options.Predicate.Label == nil {
		options.Predicate.Label, options.Predicate.Field = labels.Everything(), fields.Everything()
	}
	options.Recursive = true
	return found, p.GetList(ctx, key, options, found)
}

// shown tells what a page has, and what is left after it.
func (p *pods) shown(page *example.PodList, err error) string {
	if err != nil {
		return why(err)
	}
	names := []string{}
	for _, item := range page.Items {
		names = append(names, item.Name+p.since(item.ResourceVersion))
	}
	left := "unknown"
	if page.RemainingItemCount != nil {
		left = fmt.Sprint(*page.RemainingItemCount)
	}
	return fmt.Sprintf("%s at %s, more: %t, left: %s", strings.Join(names, " "), p.since(page.ResourceVersion), page.Continue != "", left)
}

func lists(ctx context.Context, p *pods) {
	fmt.Println("nothing:", p.shown(p.list(ctx, "/pods", storage.ListOptions{})))
	for _, name := range strings.Fields("a b c d e f g") {
		object := pod(name)
		object.Labels = map[string]string{"vowel": fmt.Sprint(strings.Contains("ae", name))}
		p.create(ctx, object, 0)
	}
	whole, err := p.list(ctx, "/pods/shop", storage.ListOptions{})
	fmt.Println("all:", p.shown(whole, err))

	page, err := p.list(ctx, "/pods", storage.ListOptions{Predicate: limited(3, "")})
	fmt.Println("page:", p.shown(page, err))
	p.create(ctx, pod("between"), 0)
	for err == nil && page.Continue != "" {
		page, err = p.list(ctx, "/pods", storage.ListOptions{Predicate: limited(3, page.Continue)})
		fmt.Println("page:", p.shown(page, err))
	}
	for _, match := range []metav1.ResourceVersionMatch{"", metav1.ResourceVersionMatchExact, metav1.ResourceVersionMatchNotOlderThan} {
		options := storage.ListOptions{ResourceVersion: whole.ResourceVersion, ResourceVersionMatch: match}
		fmt.Printf("at a revision, %q: %s\n", match, p.shown(p.list(ctx, "/pods", options)))
		options.ResourceVersion = "1000000"
		fmt.Printf("from the future, %q: %s\n", match, p.shown(p.list(ctx, "/pods", options)))
	}
	selection := limited(1, "")
	selection.Label = labels.SelectorFromSet(labels.Set{"vowel": "true"})
	selection.GetAttrs = storage.DefaultNamespaceScopedAttr
	for more := true; more; more = selection.Continue != "" {
		page, err = p.list(ctx, "/pods", storage.ListOptions{Predicate: selection})
		fmt.Println("vowels:", p.shown(page, err))
		selection.Continue = page.Continue
	}

	for number := range many {
		object := pod(fmt.Sprintf("many-%04d", number))
		object.Annotations = map[string]string{"filling": strings.Repeat("x", 2000)}
		p.create(ctx, object, 0)
	}
	page, err = p.list(ctx, "/pods", storage.ListOptions{})
	must(err)
	fmt.Println("many:", len(page.Items), "at", p.since(page.ResourceVersion), "last", page.Items[len(page.Items)-1].Name)
	count, pages, next := 0, 0, ""
	for pages == 0 || next != "" {
		page, err = p.list(ctx, "/pods", storage.ListOptions{Predicate: limited(500, next)})
		must(err)
		count, pages, next = count+len(page.Items), pages+1, page.Continue
	}
	fmt.Println("many, by pages:", count, "in", pages)
}

func limited(limit int64, next string) storage.SelectionPredicate {
	return storage.SelectionPredicate{Label: labels.Everything(), Field: fields.Everything(), Limit: limit, Continue: next}
}
