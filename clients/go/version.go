package slotkeeper

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
)

// A Version identifies one topology of a cluster. The zero Version precedes all others.
type Version struct {
	Generation, Epoch uint64
}

// ParseVersion reads the form GENERATION.EPOCH that [Version.String] returns.
func ParseVersion(s string) (Version, error) {
	left, right, _ := strings.Cut(s, ".")
	generation, leftErr := strconv.ParseUint(left, 10, 64)
	epoch, rightErr := strconv.ParseUint(right, 10, 64)
	if leftErr != nil || rightErr != nil {
		return Version{}, fmt.Errorf("slotkeeper: invalid version %q: expected GENERATION.EPOCH", s)
	}
	return Version{generation, epoch}, nil
}

// String returns the form GENERATION.EPOCH.
func (v Version) String() string {
	return fmt.Sprintf("%d.%d", v.Generation, v.Epoch)
}

// Compare returns -1 if v is older than w, 0 if they are equal, and +1 if v is newer.
func (v Version) Compare(w Version) int {
	return cmp.Or(cmp.Compare(v.Generation, w.Generation), cmp.Compare(v.Epoch, w.Epoch))
}
