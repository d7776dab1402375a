package conformance

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/apache/pulsar-client-go/pulsar"
	"github.com/apache/pulsar-client-go/pulsar/log"
)

// secureBroker is a running tests/python/secure_broker.py.
type secureBroker struct {
	facts  map[string]string
	input  io.Writer
	output *bufio.Scanner
}

func (s *scenario) secure(mode string) *secureBroker {
	if external {
		s.Skip("needs a broker with settings of its own")
	}
	binary, err := vela()
	s.must(err, "binary")
	command := exec.Command("python3", checkout+"/tests/python/secure_broker.py", binary, mode)
	command.Stderr = os.Stderr
	input, err := command.StdinPipe()
	s.must(err, "input")
	output, err := command.StdoutPipe()
	s.must(err, "output")
	s.must(command.Start(), "start of the broker")
	s.Cleanup(func() {
		input.Close()
		s.must(command.Wait(), "end of the broker")
	})
	broker := &secureBroker{map[string]string{}, input, bufio.NewScanner(output)}
	for broker.output.Scan() && broker.output.Text() != "" {
		name, value, _ := strings.Cut(broker.output.Text(), "=")
		broker.facts[name] = value
	}
	return broker
}

func (b *secureBroker) oauth2() pulsar.Authentication {
	return pulsar.NewAuthenticationOAuth2(map[string]string{
		"type": "client_credentials", "issuerUrl": b.facts["issuer"], "audience": b.facts["audience"],
		"privateKey": "file://" + b.facts["keyFile"], "clientId": b.facts["user"],
	})
}

// signIn replaces the scenario's client by one that looks topics up at the broker's "url" or "admin".
func (s *scenario) signIn(broker *secureBroker, lookup string, authentication pulsar.Authentication) {
	client, err := pulsar.NewClient(pulsar.ClientOptions{
		URL: broker.facts[lookup], TLSTrustCertsFilePath: broker.facts["ca"], TLSValidateHostname: true,
		Authentication: authentication, OperationTimeout: s.patience, Logger: log.DefaultNopLogger(),
	})
	s.must(err, "client")
	s.Cleanup(client.Close)
	s.client = client
}

// Not beside others: the client keeps its TLS settings and HTTPS connections in http.DefaultTransport.
func TestEveryWayOfSigningInWorksOverTLS(t *testing.T) {
	s := newScenario(t, "")
	broker := s.secure("lasting")
	basic, err := pulsar.NewAuthenticationBasic(broker.facts["user"], broker.facts["password"])
	s.must(err, "basic")
	for _, lookup := range []string{"url", "admin"} {
		for method, authentication := range map[string]pulsar.Authentication{
			"tls":    pulsar.NewAuthenticationTLS(broker.facts["certificate"], broker.facts["key"]),
			"token":  pulsar.NewAuthenticationToken(broker.facts["token"]),
			"basic":  basic,
			"oauth2": broker.oauth2(),
		} {
			s.topic = "persistent://public/default/" + method + "-" + lookup
			s.Log(s.topic)
			http.DefaultClient.CloseIdleConnections()
			s.signIn(broker, lookup, authentication)
			consumer := s.consumer()
			s.sendAll(s.producer(), numbered(0, 10)...)
			s.equal(texts(s.receiveN(consumer, 10)), numbers(0, 10), "messages")
		}
	}
}

func TestAnExpiredTokenIsRefreshed(t *testing.T) {
	run(t, func(s *scenario) {
		broker := s.secure("expiring")
		s.signIn(broker, "url", broker.oauth2())
		producer := s.producer()
		fmt.Fprintln(broker.input)
		broker.output.Scan()
		s.equal(broker.output.Text(), "refreshed", "the token")
		s.sendAll(producer, numbered(0, 1)...)
	})
}
