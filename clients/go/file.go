package slotkeeper

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
)

// checksumLine returns the first line of a topology file, which also opens the JSON object that rest continues.
func checksumLine(rest []byte) []byte {
	return fmt.Appendf(nil, "{\"sha256\":\"%x\",\n", sha256.Sum256(rest))
}

func readTopologyFile(path string) (*Topology, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	_, rest, _ := bytes.Cut(data, []byte("\n"))
	if !bytes.HasPrefix(data, checksumLine(rest)) {
		return nil, errors.New("the checksum is missing or does not match")
	}
	return ParseTopology(data)
}

func writeTopologyFile(path string, t *Topology) error {
	object, err := json.Marshal(t.doc)
	if err != nil {
		return err
	}
	rest := append(object[1:], '\n')

	// Processes of other users may share the file, which the mode of os.CreateTemp would prevent.
	temporary := filepath.Join(filepath.Dir(path), fmt.Sprintf(".%s.%x", filepath.Base(path), rand.Uint64()))
	file, err := os.OpenFile(temporary, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o666)
	if err != nil {
		return err
	}
	defer os.Remove(temporary)
	_, err = file.Write(slices.Concat(checksumLine(rest), rest))
	if err := errors.Join(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(temporary, path)
}
