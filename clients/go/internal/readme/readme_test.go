//go:build dist

// Package readme_test follows the README of the release file, outside the checkout. Run it with `make test-dist`.
package readme_test

import (
	"context"
	"flag"
	"fmt"
	"go/format"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

var (
	archive = flag.String("package", "", "the absolute path of the release file")
	binary  = flag.String("slotkeeper", "", "the absolute path of the slotkeeper binary")
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// blocks returns the two code blocks of a language.
func blocks(t *testing.T, page, language string) (first, second string) {
	found := regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllStringSubmatch(page, -1)
	if len(found) != 2 {
		t.Fatalf("the README has %d blocks of %s, want 2", len(found), language)
	}
	return found[0][1], found[1][1]
}

// freePorts returns a free port in place of each port of the README.
func freePorts() *strings.Replacer {
	var pairs []string
	for _, port := range []string{"7373", "9001", "9002"} {
		listener := must(net.Listen("tcp", "127.0.0.1:0"))
		defer listener.Close()
		pairs = append(pairs, port, fmt.Sprint(listener.Addr().(*net.TCPAddr).Port))
	}
	return strings.NewReplacer(pairs...)
}

// checks follows the trial. The link still has the first save only if the second one has replaced the file as a whole.
const checks = `go vet ./client ./worker
ln slot-* first-save
kill %2 && wait %2
grep -qx '{"visits":2}' first-save
grep -qx '{"visits":3}' slot-*
`

func TestReadme(t *testing.T) {
	name := filepath.Base(*archive)
	page := string(must(exec.Command("tar", "-xzOf", *archive, strings.TrimSuffix(name, ".tar.gz")+"/README.md").Output()))
	client, worker := blocks(t, page, "go")
	install, trial := blocks(t, page, "sh")

	body := regexp.MustCompile(`(?s)import \(.*?\)`).ReplaceAllString(worker, "")
	if lines := len(regexp.MustCompile(`(?m)^.+$`).FindAllString(body, -1)); lines >= 40 {
		t.Errorf("the worker has %d lines, want under 40", lines)
	}
	for _, source := range []string{client, worker} {
		if formatted := string(must(format.Source([]byte(source)))); formatted != source {
			t.Errorf("gofmt changes a program to:\n%s", formatted)
		}
	}

	dir := t.TempDir()
	files := map[string]string{"client/main.go": client, "worker/main.go": worker, name: string(must(os.ReadFile(*archive)))}
	for path, content := range files {
		path = filepath.Join(dir, path)
		must(0, os.MkdirAll(filepath.Dir(path), 0o700))
		must(0, os.WriteFile(path, []byte(content), 0o600))
	}

	ports := freePorts()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-e", "-c", install+ports.Replace(trial)+checks)
	shell.Dir = dir
	shell.Env = append(os.Environ(), "PATH="+filepath.Dir(*binary)+":"+os.Getenv("PATH"))
	// The servers outlive the shell. With pipes in place of files, Wait would wait for them.
	stdout, stderr := must(os.Create(filepath.Join(dir, "stdout"))), must(os.Create(filepath.Join(dir, "stderr")))
	defer stdout.Close()
	defer stderr.Close()
	shell.Stdout, shell.Stderr = stdout, stderr
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	must(0, shell.Start())
	defer syscall.Kill(-shell.Process.Pid, syscall.SIGKILL)
	err := shell.Wait()

	output := string(must(os.ReadFile(stdout.Name())))
	if want := ports.Replace("\n127.0.0.1:9002\n1\n2\n3\n"); err != nil || !strings.HasSuffix(output, want) {
		t.Fatalf("error %v, want the output to end with %q:\n%s\n%s", err, want, output, must(os.ReadFile(stderr.Name())))
	}
}
