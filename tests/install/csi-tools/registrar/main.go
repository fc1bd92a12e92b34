// A stand-in for csi-node-driver-registrar, which is no Go module that can be installed. It tells the kubelet of a driver.
package main

import (
	"bytes"
	"context"
	"flag"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

// A gRPC frame whose fields 1, 2, ... are these short texts.
func frame(texts ...string) []byte {
	var body []byte
	for i, text := range texts {
		body = append(append(body, byte(i+1)<<3|2, byte(len(text))), text...)
	}
	return append([]byte{0, 0, 0, byte(len(body) >> 8), byte(len(body))}, body...)
}

func main() {
	socket, endpoint := flag.String("csi-address", "", ""), flag.String("kubelet-registration-path", "", "")
	flag.Parse()
	var plain http.Protocols
	plain.SetUnencryptedHTTP2(true)
	dial := func(context.Context, string, string) (net.Conn, error) { return net.Dial("unix", *socket) }
	client, name := http.Client{Transport: &http.Transport{Protocols: &plain, DialContext: dial}}, ""
	for try := 0; name == ""; try++ {
		answer, err := client.Post("http://localhost/csi.v1.Identity/GetPluginInfo", "application/grpc", bytes.NewReader(frame()))
		if err == nil {
			body, _ := io.ReadAll(answer.Body)
			name = string(body[7 : 7+body[6]])
		} else if time.Sleep(time.Second); try == 30 {
			log.Fatal(err)
		}
	}
	path := "/registration/" + name + "-reg.sock"
	os.Remove(path)
	listener, err := net.Listen("unix", path)
	if err != nil {
		log.Fatal(err)
	}
	serve := func(out http.ResponseWriter, in *http.Request) {
		asked, _ := io.ReadAll(in.Body)
		out.Header().Set("Content-Type", "application/grpc")
		out.Header().Set("Trailer", "Grpc-Status")
		if strings.HasSuffix(in.URL.Path, "/GetInfo") {
			out.Write(frame("CSIPlugin", name, *endpoint, "1.0.0"))
		} else if bytes.HasPrefix(asked[5:], []byte{8, 1}) {
			out.Write(frame())
		} else {
			log.Fatalf("the kubelet refuses %s: %q", name, asked[5:])
		}
		out.Header().Set("Grpc-Status", "0")
	}
	go (&http.Server{Protocols: &plain, Handler: http.HandlerFunc(serve)}).Serve(listener)
	end := make(chan os.Signal, 1)
	signal.Notify(end, syscall.SIGTERM)
	<-end
	listener.Close()
}
