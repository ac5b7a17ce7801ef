package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// write puts a key once for each byte of its input, and prints a line for each: the error, or nothing.
func write(key string, endpoints []string) {
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 30 * time.Second})
	must(err)
	defer client.Close()
	for {
		if _, err := io.ReadFull(os.Stdin, make([]byte, 1)); err != nil {
			return
		}
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		if _, err := client.Put(ctx, key, "v"); err != nil {
			fmt.Printf("%q", err.Error())
		}
		cancel()
		fmt.Println()
	}
}
