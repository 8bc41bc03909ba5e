// The hash against the vectors that all languages share.

package mandoline

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"testing"
)

type hexText string

func (h *hexText) UnmarshalText(text []byte) error {
	decoded, err := hex.DecodeString(string(text))
	*h = hexText(decoded)
	return err
}

func TestKeysLandWhereTheDocsSay(t *testing.T) {
	equal(t, Hash("abc").String(), "78af5f94892f3950")
	equal(t, HashGrouped("tenant-7", "user-17").String(), "74338c897d94013a")
}

func TestKeysLandWhereTheVectorsSay(t *testing.T) {
	text, err := os.ReadFile("../../docs/key-vectors.json")
	if errors.Is(err, fs.ErrNotExist) {
		t.Skip("docs/key-vectors.json is absent: this module is outside of a checkout")
	}
	equal(t, err, nil)
	var vectors struct {
		Keys, Grouped []struct {
			Key, Group, Member hexText
			SliceKey           string `json:"slice_key"`
		}
	}
	equal(t, json.Unmarshal(text, &vectors), nil)
	equal(t, len(vectors.Keys) > 0 && len(vectors.Grouped) > 0, true)
	for _, v := range vectors.Keys {
		equal(t, Hash(string(v.Key)).String(), v.SliceKey)
		equal(t, HashBytes([]byte(v.Key)).String(), v.SliceKey)
	}
	for _, v := range vectors.Grouped {
		equal(t, HashGrouped(string(v.Group), string(v.Member)).String(), v.SliceKey)
	}
}
