// This file replaces the cluster helper of etcd's integration tests. Those tests dictate the exported names.
package integration

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/config"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3rpc"
	"google.golang.org/grpc"

	"kvstore/servers"
)

const (
	RequestWaitTimeout = 5 * time.Second
	ThroughProxy       = false
	// The limit for the helper's own waits.
	timeout = 30 * time.Second
)

// Whether each member is a kv_etcd. Otherwise it is a node with a gateway.
var usesKvEtcd = os.Getenv("USES_KV_ETCD") == "1"

type ClusterConfig struct {
	Size                                               int
	ClientTLS                                          *transport.TLSInfo
	SkipCreatingClient, UseBridge                      bool
	ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize int
	WatchProgressNotifyInterval                        time.Duration

	// These apply only to kv_etcd.
	QuotaBackendBytes int64
	MaxRequestBytes   uint

	// These are ignored.
	PeerTLS              *transport.TLSInfo
	GRPCKeepAliveMinTime time.Duration
}

type ClusterV3 struct {
	Members []*member
	config  ClusterConfig
	// The client of each member, or nil if the test has taken it.
	clients []*clientv3.Client
	// The client of all members, once a test has asked for it.
	shared *clientv3.Client
}

type member struct {
	servers.Member
	// The tests derive their timeouts from it.
	config.ServerConfig
	cluster *ClusterV3
	id      types.ID
	// A proxy in front of the running member, with which a test breaks connections. These are zero without UseBridge.
	bridge        *bridge
	bridgeAddress string
}

func check(t testutil.TB, err error) {
	if err != nil {
		t.Helper()
		t.Fatal(err)
	}
}

// BeforeTest has nothing to prepare, because each test has a process of its own.
func BeforeTest(testutil.TB) {}

func MustAbsPath(path string) string {
	directory, _ := os.Getwd()
	return filepath.Join(directory, path)
}

func NewClient(_ testutil.TB, options clientv3.Config) (*clientv3.Client, error) {
	return clientv3.New(options)
}

func NewClusterV3(t testutil.TB, options *ClusterConfig) *ClusterV3 {
	cluster := &ClusterV3{config: *options}
	if usesKvEtcd {
		for range options.Size {
			cluster.addKvEtcd(t, servers.NewAddress())
		}
		for _, member := range cluster.Members {
			member.join("new")
		}
	} else {
		for index, processes := range servers.NewPairs(options.Size, t.TempDir(), cluster.options()...) {
			cluster.add(processes).id = types.ID(index + 1)
		}
	}
	for _, member := range cluster.Members {
		check(t, member.Restart(t))
	}
	for _, member := range cluster.Members {
		client := member.waitUntilServing(t)
		if options.SkipCreatingClient {
			client.Close()
		} else {
			cluster.clients = append(cluster.clients, client)
		}
	}
	return cluster
}

// options returns the flags for the test's configuration that both kv_gateway and kv_etcd take.
func (cluster *ClusterV3) options() []string {
	interval := cluster.config.WatchProgressNotifyInterval
	// Some tests lower this global variable of etcd's server instead.
	if global := v3rpc.GetProgressReportInterval(); global < time.Minute {
		interval = global
	}
	options := servers.ProgressOptions(interval)
	if files := cluster.config.ClientTLS; files != nil {
		options = append(options, "--cert-file", files.CertFile, "--key-file", files.KeyFile)
		options = append(options, "--trusted-ca-file", files.TrustedCAFile, "--client-cert-auth")
	}
	return options
}

// add appends a member that is not running yet to the list, and returns it.
func (cluster *ClusterV3) add(processes servers.Member) *member {
	added := &member{Member: processes, cluster: cluster}
	// A gateway reports the lack of a leader after 3 s, which a test expects after five election timeouts.
	added.ElectionTicks, added.TickMs = 60, 10
	if cluster.config.UseBridge {
		added.bridgeAddress = servers.NewAddress()
	}
	cluster.Members = append(cluster.Members, added)
	return added
}

// addKvEtcd is like add for a new kv_etcd, which advertises peerAddress to the other members.
func (cluster *ClusterV3) addKvEtcd(t testutil.TB, peerAddress string) *member {
	options := cluster.options()
	if bytes := cluster.config.QuotaBackendBytes; bytes != 0 {
		options = append(options, "--quota-backend-bytes", fmt.Sprint(bytes))
	}
	if bytes := cluster.config.MaxRequestBytes; bytes != 0 {
		options = append(options, "--max-request-bytes", fmt.Sprint(bytes))
	}
	added := cluster.add(servers.NewKvEtcd(t.TempDir(), peerAddress, cluster.scheme(), options...))
	added.PeerURLs = types.MustNewURLs([]string{added.kvEtcd().PeerURL()})
	return added
}

func (cluster *ClusterV3) scheme() string {
	if cluster.config.ClientTLS != nil {
		return "https"
	}
	return "http"
}

func (cluster *ClusterV3) url(address string) string { return cluster.scheme() + "://" + address }

func (cluster *ClusterV3) connect(urls ...string) (_ *clientv3.Client, err error) {
	options := clientv3.Config{Endpoints: urls, DialOptions: []grpc.DialOption{grpc.WithBlock()}}
	// This also limits the wait for a lease's first renewal, which a test expects to end in under 10 s.
	options.DialTimeout = 5 * time.Second
	options.MaxCallSendMsgSize = cluster.config.ClientMaxCallSendMsgSize
	options.MaxCallRecvMsgSize = cluster.config.ClientMaxCallRecvMsgSize
	if files := cluster.config.ClientTLS; files != nil {
		if options.TLS, err = files.ClientConfig(); err != nil {
			return nil, err
		}
		// The suite's certificate does not name servers.Host.
		options.TLS.InsecureSkipVerify = true
	}
	return clientv3.New(options)
}

func (cluster *ClusterV3) mustConnect(t testutil.TB, url string) *clientv3.Client {
	client, err := cluster.connect(url)
	check(t, err)
	return client
}

func (cluster *ClusterV3) Client(index int) *clientv3.Client { return cluster.clients[index] }
func (cluster *ClusterV3) TakeClient(index int)              { cluster.clients[index] = nil }

func (cluster *ClusterV3) RandClient() *clientv3.Client {
	return cluster.Client(rand.Intn(len(cluster.clients)))
}

func (cluster *ClusterV3) ClusterClient() (_ *clientv3.Client, err error) {
	if cluster.shared == nil {
		var urls []string
		for _, member := range cluster.Members {
			urls = append(urls, member.GRPCURL())
		}
		cluster.shared, err = cluster.connect(urls...)
	}
	return cluster.shared, err
}

// WaitLeader waits until all running members name the same running leader, and returns its index.
func (cluster *ClusterV3) WaitLeader(t testutil.TB) int {
	for start := time.Now(); time.Since(start) < timeout; time.Sleep(10 * time.Millisecond) {
		var leaders []int
		for _, member := range cluster.Members {
			if member.IsRunning() {
				leaders = append(leaders, cluster.indexOf(member.status(t).GetLeader()))
			}
		}
		if leader := leaders[0]; len(slices.Compact(leaders)) == 1 && leader >= 0 && cluster.Members[leader].IsRunning() {
			return leader
		}
	}
	t.Fatalf("no leader after %v", timeout)
	return -1
}

// indexOf returns the index of the member with this id, or -1 if there is none.
func (cluster *ClusterV3) indexOf(id uint64) int {
	return slices.IndexFunc(cluster.Members, func(member *member) bool { return member.id == types.ID(id) })
}

func (cluster *ClusterV3) Terminate(t testutil.TB) {
	CloseClients(t, append(cluster.clients, cluster.shared))
	for _, member := range cluster.Members {
		member.Terminate(t)
	}
}

// waitUntilServing waits until a read succeeds on the member, and returns the client. It also learns the id of a kv_etcd.
func (member *member) waitUntilServing(t testutil.TB) *clientv3.Client {
	client := member.cluster.mustConnect(t, member.GRPCURL())
	WaitClientV3(t, client)
	if member.id == 0 {
		member.id = types.ID(member.status(t).GetHeader().GetMemberId())
	}
	return client
}

// status returns the member's status, or nil if the call fails.
func (member *member) status(t testutil.TB) *etcdserverpb.StatusResponse {
	client := member.cluster.mustConnect(t, member.URL())
	defer client.Close()
	maintenance := etcdserverpb.NewMaintenanceClient(client.ActiveConnection())
	status, _ := maintenance.Status(context.Background(), &etcdserverpb.StatusRequest{})
	return status
}

func (member *member) ID() types.ID            { return member.id }
func (member *member) URL() string             { return member.cluster.url(member.Address()) }
func (member *member) Bridge() *bridge         { return member.bridge }
func (member *member) Dial() (net.Conn, error) { return net.Dial("tcp", member.Address()) }
func (member *member) WaitOK(t testutil.TB)    { member.cluster.WaitLeader(t) }

// Launch and Kill return only when they are complete, so there is nothing to wait for.
func (member *member) WaitStarted(testutil.TB)      {}
func (member *member) ReadyNotify() <-chan struct{} { return closedChannel() }
func (member *member) StopNotify() <-chan struct{}  { return closedChannel() }

func closedChannel() <-chan struct{} {
	channel := make(chan struct{})
	close(channel)
	return channel
}

// GRPCURL returns the URL for the tests' clients, which is the bridge's if there is one.
func (member *member) GRPCURL() string {
	return member.cluster.url(cmp.Or(member.bridgeAddress, member.Address()))
}

func (member *member) Restart(testutil.TB) error {
	if err := member.Launch(); err != nil || member.bridgeAddress == "" {
		return err
	}
	listener, err := net.Listen("tcp", member.bridgeAddress)
	if err == nil {
		member.bridge, err = newBridge(member, listener)
	}
	return err
}

func (member *member) Stop(testutil.TB) {
	if member.bridge != nil {
		member.bridge.Close()
		member.bridge = nil
	}
	member.Kill()
}

func (member *member) Terminate(t testutil.TB) { member.Stop(t) }

// Metric returns the value of the member's first series with this name and these labels.
func (member *member) Metric(name string, labels ...string) (string, error) {
	defer http.DefaultClient.CloseIdleConnections()
	response, err := http.Get(member.URL() + "/metrics")
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	page, err := io.ReadAll(response.Body)
	if err != nil {
		return "", err
	}
	for _, line := range strings.Split(string(page), "\n") {
		isMissing := func(label string) bool { return !strings.Contains(line, label) }
		if strings.HasPrefix(line, name) && !slices.ContainsFunc(labels, isMissing) {
			return line[strings.LastIndex(line, " ")+1:], nil
		}
	}
	return "", fmt.Errorf("the member has no metric %s", name)
}

// WaitClientV3 waits until a read succeeds.
func WaitClientV3(t testutil.TB, client clientv3.KV) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	for _, err := client.Get(ctx, "ready"); err != nil; _, err = client.Get(ctx, "ready") {
		check(t, ctx.Err())
	}
}

type clientFactory = func() *clientv3.Client

func MakeSingleNodeClients(t testutil.TB, cluster *ClusterV3, made *[]*clientv3.Client) clientFactory {
	return cluster.factory(t, cluster.Members[:1], made)
}

func MakeMultiNodeClients(t testutil.TB, cluster *ClusterV3, made *[]*clientv3.Client) clientFactory {
	return cluster.factory(t, cluster.Members, made)
}

// factory returns a function that connects to one of members, and adds the client to made. Goroutines may share it.
func (cluster *ClusterV3) factory(t testutil.TB, members []*member, made *[]*clientv3.Client) clientFactory {
	var mutex sync.Mutex
	return func() *clientv3.Client {
		mutex.Lock()
		defer mutex.Unlock()
		client := cluster.mustConnect(t, members[len(*made)%len(members)].GRPCURL())
		*made = append(*made, client)
		return client
	}
}

func CloseClients(_ testutil.TB, clients []*clientv3.Client) {
	for _, client := range clients {
		if client != nil {
			client.Close()
		}
	}
}

// The following functions need kv_etcd. With gateways, the tests that call them are expected failures.

func (member *member) kvEtcd() *servers.KvEtcd {
	if !usesKvEtcd {
		panic("the helper can add members and cut links only in a cluster of kv_etcd")
	}
	return member.Member.(*servers.KvEtcd)
}

// join makes the member start with the current list of members, and with this --initial-cluster-state.
func (member *member) join(state string) {
	var members []*servers.KvEtcd
	for _, listed := range member.cluster.Members {
		members = append(members, listed.kvEtcd())
	}
	member.kvEtcd().Join(members, state)
}

// MustNewMember returns the member that a test has added with etcd's API, which is not running yet.
func (cluster *ClusterV3) MustNewMember(t testutil.TB, response *clientv3.MemberAddResponse) *member {
	added := cluster.addKvEtcd(t, strings.TrimPrefix(response.Member.PeerURLs[0], "http://"))
	added.id = types.ID(response.Member.ID)
	added.join("existing")
	return added
}

func (cluster *ClusterV3) AddAndLaunchLearnerMember(t testutil.TB) {
	response, err := cluster.Client(0).MemberAddAsLearner(context.Background(), []string{"http://" + servers.NewAddress()})
	check(t, err)
	learner := cluster.MustNewMember(t, response)
	check(t, learner.Restart(t))
	learner.waitUntilServing(t).Close()
}

func (cluster *ClusterV3) GetLearnerMembers() ([]*etcdserverpb.Member, error) {
	list, err := cluster.Client(0).MemberList(context.Background())
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(list.Members, func(listed *etcdserverpb.Member) bool { return !listed.IsLearner }), nil
}

func (member *member) InjectPartition(_ testutil.TB, others ...*member) {
	for _, other := range others {
		member.kvEtcd().CutOff(other.kvEtcd())
	}
}
