// Package servers runs kvstore for the Go suites. Either kv_etcd, or a node together with a gateway, takes the place of
// one etcd member.
//
// Each test runs in a process of its own, and `run` kills whatever that process leaves behind.
package servers

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// Host is a loopback address that only this process listens on, so its ports are always free.
var Host = fmt.Sprintf("127.%d.%d.%d", 64+os.Getpid()>>16, os.Getpid()>>8&255, os.Getpid()&255)

var lastPort = 15000

// Member is the processes that take the place of one etcd member.
type Member interface {
	// Address returns the HOST:PORT that serves etcd's API.
	Address() string
	// Launch starts the processes, and waits until they listen.
	Launch() error
	// Kill kills the processes if they are running, and keeps their data.
	Kill()
	// IsRunning returns whether the member has been launched and not killed since.
	IsRunning() bool
}

// pair is a node and a gateway.
type pair struct {
	address   string
	commands  [2][]string
	processes []*exec.Cmd
}

// ProgressOptions returns the flags that set the interval of progress notifications. An interval of 0 keeps the default.
func ProgressOptions(interval time.Duration) []string {
	if interval == 0 {
		return nil
	}
	return []string{"--watch-progress-notify-interval", interval.String()}
}

// NewPairs returns a cluster of nodes with gateways, which are not running yet. The member at index 0 has the id 1.
func NewPairs(size int, directory string, gatewayOptions ...string) []Member {
	ports := make([]string, size)
	for index := range ports {
		ports[index] = newPort()
	}
	members := make([]Member, size)
	for index, port := range ports {
		id, address := fmt.Sprint(index+1), NewAddress()
		node := []string{"kvstore", "--id", id, "--host", Host, "--port", port, "--unsafe-no-fsync"}
		node = append(node, "--data-dir", filepath.Join(directory, id))
		if peers := slices.Delete(slices.Clone(ports), index, index+1); len(peers) > 0 {
			node = append(node, "--peers", Host+":"+strings.Join(peers, ","+Host+":"))
		}
		gateway := []string{"kv_gateway", "--host", Host, "--port", strings.Join(ports, ","), "--listen", address}
		members[index] = &pair{address: address, commands: [2][]string{node, append(gateway, gatewayOptions...)}}
	}
	return members
}

// NewAddress returns a HOST:PORT that is not in use.
func NewAddress() string { return Host + ":" + newPort() }

func newPort() string {
	lastPort++
	return fmt.Sprint(lastPort)
}

// command returns a command that runs one of kvstore's programs, and adds its log to the test's output.
func command(program string, arguments ...string) *exec.Cmd {
	process := exec.Command(filepath.Join(os.Getenv("BINARIES"), program), arguments...)
	process.Stderr = os.Stderr
	return process
}

func (member *pair) Address() string { return member.address }
func (member *pair) IsRunning() bool { return member.processes != nil }

// Launch waits for the line that each process prints when it listens.
func (member *pair) Launch() error {
	for _, words := range member.commands {
		process := command(words[0], words[1:]...)
		output, err := process.StdoutPipe()
		if err != nil {
			return err
		}
		if err := process.Start(); err != nil {
			return err
		}
		member.processes = append(member.processes, process)
		if _, err := bufio.NewReader(output).ReadString('\n'); err != nil {
			return fmt.Errorf("%v did not start: %w", words, err)
		}
	}
	return nil
}

func (member *pair) Kill() {
	for _, process := range member.processes {
		process.Process.Kill()
	}
	for _, process := range member.processes {
		process.Wait()
	}
	member.processes = nil
}
