// The version of an assignment.

package mandoline

import (
	"cmp"
	"fmt"
	"strconv"
	"strings"
)

// Generation is the version of an assignment. The zero value means that no assignment is known.
type Generation struct {
	Incarnation, Number uint64
}

// Compare returns -1 if g is older than other, 0 if they are the same, and +1 if g is newer.
func (g Generation) Compare(other Generation) int {
	return cmp.Or(cmp.Compare(g.Incarnation, other.Incarnation), cmp.Compare(g.Number, other.Number))
}

// IsZero reports whether g is the zero value.
func (g Generation) IsZero() bool {
	return g == Generation{}
}

// String returns INCARNATION.NUMBER.
func (g Generation) String() string {
	return fmt.Sprintf("%d.%d", g.Incarnation, g.Number)
}

// MarshalText writes INCARNATION.NUMBER.
func (g Generation) MarshalText() ([]byte, error) {
	return []byte(g.String()), nil
}

// UnmarshalText reads INCARNATION.NUMBER.
func (g *Generation) UnmarshalText(text []byte) error {
	left, right, _ := strings.Cut(string(text), ".")
	incarnation, leftErr := strconv.ParseUint(left, 10, 64)
	number, rightErr := strconv.ParseUint(right, 10, 64)
	if leftErr != nil || rightErr != nil {
		return fmt.Errorf("invalid generation %.100q: expected INCARNATION.NUMBER", text)
	}
	*g = Generation{incarnation, number}
	return nil
}

func (g Generation) after(other Generation) bool {
	return g.Compare(other) > 0
}
