package servers

import (
	"fmt"
	"io"
	"net"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"
)

// The time that kv_etcd has to open its client port.
const startTimeout = 30 * time.Second

var processID = regexp.MustCompile(`pid=(\d+)`)

// KvEtcd is a process of kv_etcd. Its peers reach it through a proxy, with which a test cuts links.
type KvEtcd struct {
	address string
	// The address that the member advertises to its peers, and the one at which it listens for them.
	proxyAddress, peerAddress string
	arguments                 []string
	// These two are nil unless the member is running.
	process *exec.Cmd
	proxy   net.Listener
	// The keys are the process ids of the peers whose connections the proxy cuts.
	cutPeers sync.Map
}

// NewKvEtcd returns a member that is not running yet, and that needs a call of Join. scheme is that of its client URL,
// and options are further flags.
func NewKvEtcd(directory, proxyAddress, scheme string, options ...string) *KvEtcd {
	member := &KvEtcd{address: NewAddress(), proxyAddress: proxyAddress, peerAddress: NewAddress()}
	clientURL := scheme + "://" + member.address
	member.arguments = append([]string{
		"--name", member.name(), "--data-dir", filepath.Join(directory, member.name()), "--unsafe-no-fsync",
		"--listen-client-urls", clientURL, "--advertise-client-urls", clientURL,
		"--listen-peer-urls", "http://" + member.peerAddress, "--initial-advertise-peer-urls", member.PeerURL(),
	}, options...)
	return member
}

func (member *KvEtcd) name() string    { return "m" + member.address[len(Host)+1:] }
func (member *KvEtcd) Address() string { return member.address }
func (member *KvEtcd) IsRunning() bool { return member.process != nil }

// PeerURL returns the URL at which the other members reach this one.
func (member *KvEtcd) PeerURL() string { return "http://" + member.proxyAddress }

// Join sets the cluster of the first start. members includes this one, and state is "new" or "existing".
func (member *KvEtcd) Join(members []*KvEtcd, state string) {
	var list []string
	for _, listed := range members {
		list = append(list, listed.name()+"="+listed.PeerURL())
	}
	member.arguments = append(member.arguments, "--initial-cluster", strings.Join(list, ","))
	member.arguments = append(member.arguments, "--initial-cluster-state", state)
}

// Launch starts the process, and waits until its client port is open. It cannot wait until the member serves, because
// that needs the other members.
func (member *KvEtcd) Launch() (err error) {
	process := command("kv_etcd", member.arguments...)
	if member.proxy, err = net.Listen("tcp", member.proxyAddress); err != nil {
		return err
	}
	go member.serveProxy(member.proxy)
	if err := process.Start(); err != nil {
		return err
	}
	member.process = process
	for start := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		connection, err := net.Dial("tcp", member.address)
		if err == nil {
			return connection.Close()
		}
		if time.Since(start) > startTimeout {
			return fmt.Errorf("%v did not start: %w", process, err)
		}
	}
}

// Kill also closes the proxy, so that the peers see a refused connection.
func (member *KvEtcd) Kill() {
	if member.IsRunning() {
		member.proxy.Close()
		member.process.Process.Kill()
		member.process.Wait()
		member.process, member.proxy = nil, nil
	}
}

// CutOff silently drops everything that this member and other send to each other from now on. Both must be running.
func (member *KvEtcd) CutOff(other *KvEtcd) {
	member.cutPeers.Store(other.process.Process.Pid, nil)
	other.cutPeers.Store(member.process.Process.Pid, nil)
}

func (member *KvEtcd) serveProxy(proxy net.Listener) {
	for {
		inbound, err := proxy.Accept()
		if err != nil {
			return
		}
		go member.relay(inbound)
	}
}

// relay copies data between inbound and the member until either side closes.
func (member *KvEtcd) relay(inbound net.Conn) {
	defer inbound.Close()
	outbound, err := net.Dial("tcp", member.peerAddress)
	if err != nil {
		return
	}
	dialler := sync.OnceValue(func() int { return diallerOf(inbound) })
	// The lookup starts a process, so it happens only once a link has been cut.
	isCut := func() bool {
		for peer := range member.cutPeers.Range {
			if peer == dialler() {
				return true
			}
		}
		return false
	}
	go func() {
		io.Copy(link{outbound, isCut}, inbound)
		outbound.Close()
	}()
	io.Copy(link{inbound, isCut}, outbound)
}

// link is a writer that discards its data while isCut returns true.
type link struct {
	destination io.Writer
	isCut       func() bool
}

func (link link) Write(data []byte) (int, error) {
	if link.isCut() {
		return len(data), nil
	}
	return link.destination.Write(data)
}

// diallerOf returns the id of the process at the other end of connection, or 0 if that has closed it. It asks the
// kernel, so that it does not depend on the members' protocol.
func diallerOf(connection net.Conn) int {
	source, destination := connection.RemoteAddr().String(), connection.LocalAddr().String()
	sockets, err := exec.Command("ss", "--tcp", "--numeric", "--processes", "src", source, "dst", destination).Output()
	if err != nil {
		panic(fmt.Errorf("cannot run ss: %w", err))
	}
	found := processID.FindSubmatch(sockets)
	if found == nil {
		return 0
	}
	id, _ := strconv.Atoi(string(found[1]))
	return id
}
