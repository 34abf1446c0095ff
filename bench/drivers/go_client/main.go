// etcd's own Go client as a load generator, for etcd and for raftkv's etcd API.
//
// It follows worker.py: the argument is the JSON of a Spec, of which it knows the shape `closed` with puts and gets. It
// prints `ready`, waits for a line on stdin, runs, and prints one JSON line. Latencies go to a file as raw doubles.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io/ioutil"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const clockTicksPerSecond = 100 // USER_HZ of all common Linux platforms

type spec struct {
	Endpoints     []string `json:"endpoints"`
	Shape         string   `json:"shape"`
	Op            string   `json:"op"`
	InFlight      int      `json:"in_flight"`
	Seconds       float64  `json:"seconds"`
	WarmupSeconds float64  `json:"warmup_seconds"`
	Keys          int      `json:"keys"`
	KeyBytes      int      `json:"key_bytes"`
	ValueBytes    int      `json:"value_bytes"`
	Seed          int64    `json:"seed"`
	LatenciesPath string   `json:"latencies_path"`
	WatchPids     []int    `json:"watch_pids"`
}

type cpuSeconds struct {
	Client  float64   `json:"client"`
	Watched []float64 `json:"watched"`
}

type result struct {
	Seconds      float64    `json:"seconds"`
	Errors       int        `json:"errors"`
	ErrorExample string     `json:"error_example"`
	CPUSeconds   cpuSeconds `json:"cpu_seconds"`
}

func main() {
	var wanted spec
	if len(os.Args) != 2 {
		fail(fmt.Errorf("usage: %s SPEC", os.Args[0]))
	}
	if err := json.Unmarshal([]byte(os.Args[1]), &wanted); err != nil {
		fail(err)
	}
	if wanted.Shape != "closed" || (wanted.Op != "put" && wanted.Op != "get") || wanted.Keys < 1 || len(wanted.Endpoints) == 0 {
		fail(fmt.Errorf("this driver only does puts and gets of numbered keys in a closed loop"))
	}
	// The first endpoint is the leader; the client would alternate between several.
	client, err := clientv3.New(clientv3.Config{Endpoints: wanted.Endpoints[:1], DialTimeout: 10 * time.Second})
	if err != nil {
		fail(err)
	}
	defer client.Close()
	operation := operationOf(wanted, client)
	if err := operation(0); err != nil {
		fail(err)
	}
	fmt.Println("ready")
	if _, err := bufio.NewReader(os.Stdin).ReadString('\n'); err != nil {
		fail(err)
	}
	latencies, outcome := run(wanted, operation)
	var data bytes.Buffer
	if err := binary.Write(&data, binary.LittleEndian, latencies); err != nil {
		fail(err)
	}
	if err := ioutil.WriteFile(wanted.LatenciesPath, data.Bytes(), 0o600); err != nil {
		fail(err)
	}
	if err := json.NewEncoder(os.Stdout).Encode(outcome); err != nil {
		fail(err)
	}
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, err)
	os.Exit(1)
}

// operationOf returns the put or get of a number, over the keys that worker.py uses, in an order that depends on the seed.
func operationOf(wanted spec, client *clientv3.Client) func(number int) error {
	draw := rand.New(rand.NewSource(wanted.Seed))
	value := make([]byte, wanted.ValueBytes)
	draw.Read(value)
	keys := make([]string, wanted.Keys)
	for position, number := range draw.Perm(wanted.Keys) {
		key := fmt.Sprintf("bench/%d", number)
		keys[position] = key + strings.Repeat(".", max(0, wanted.KeyBytes-len(key)))
	}
	text := string(value)
	return func(number int) error {
		var err error
		if wanted.Op == "put" {
			_, err = client.Put(context.Background(), keys[number%len(keys)], text)
		} else {
			_, err = client.Get(context.Background(), keys[number%len(keys)])
		}
		return err
	}
}

func max(a, b int) int {
	if a > b {
		return a
	}
	return b
}

// run keeps the operations in flight; what completes during the warm-up is not counted.
func run(wanted spec, operation func(number int) error) ([]float64, result) {
	begin := time.Now().Add(seconds(wanted.WarmupSeconds))
	end := begin.Add(seconds(wanted.Seconds))
	var lock sync.Mutex
	var group sync.WaitGroup
	var latencies []float64
	outcome := result{Seconds: wanted.Seconds}
	for worker := 0; worker < wanted.InFlight; worker++ {
		group.Add(1)
		go func(number int) {
			defer group.Done()
			var own []float64
			for ; ; number += wanted.InFlight {
				sent := time.Now()
				if !sent.Before(end) {
					break
				}
				err := operation(number)
				now := time.Now()
				if err != nil {
					lock.Lock()
					outcome.Errors++
					outcome.ErrorExample = err.Error()
					lock.Unlock()
				} else if !now.Before(begin) && now.Before(end) {
					own = append(own, now.Sub(sent).Seconds())
				}
			}
			lock.Lock()
			latencies = append(latencies, own...)
			lock.Unlock()
		}(worker)
	}
	pids := append([]int{os.Getpid()}, wanted.WatchPids...)
	time.Sleep(time.Until(begin))
	before := cpuOf(pids)
	time.Sleep(time.Until(end))
	used := cpuOf(pids)
	group.Wait()
	for i := range used {
		used[i] -= before[i]
	}
	outcome.CPUSeconds = cpuSeconds{Client: used[0], Watched: used[1:]}
	return latencies, outcome
}

func seconds(value float64) time.Duration {
	return time.Duration(value * float64(time.Second))
}

// cpuOf returns the user and system time of each process in seconds.
func cpuOf(pids []int) []float64 {
	used := make([]float64, len(pids))
	for i, pid := range pids {
		data, err := ioutil.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			continue
		}
		// The command's name stands in parentheses and may hold anything: count from behind it.
		fields := strings.Fields(string(data[bytes.LastIndexByte(data, ')')+1:]))
		user, _ := strconv.ParseFloat(fields[11], 64)
		system, _ := strconv.ParseFloat(fields[12], 64)
		used[i] = (user + system) / clockTicksPerSecond
	}
	return used
}
