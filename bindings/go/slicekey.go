// Where a key lands. docs/client-protocols.md has the rule.

package mandoline

import "fmt"

// SliceKey is the place of a key among all keys. A slice is a range of slice keys.
type SliceKey uint64

// Hash returns the slice key of a key. The key may hold any bytes. Other languages encode a text as
// UTF-8.
func Hash(key string) SliceKey {
	return SliceKey(xxh3([]byte(key))) // The compiler makes no copy.
}

// HashBytes is [Hash] for a byte slice.
func HashBytes(key []byte) SliceKey {
	return SliceKey(xxh3(key))
}

// HashGrouped returns the slice key of a member of a group, such as a user of a tenant. The keys of
// a group lie together.
func HashGrouped(group, member string) SliceKey {
	return Hash(group)&0xffffffff00000000 | Hash(member)>>32
}

// String returns sixteen hex digits.
func (k SliceKey) String() string {
	return fmt.Sprintf("%016x", uint64(k))
}
