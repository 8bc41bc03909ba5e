// The token that a clerk shows to its sources. docs/security.md, "A new token", has the rules for a
// file.

package mandoline

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"strings"
	"sync"
	"time"
	"unicode/utf8"
)

// The limits of the program `mandoline`, which reads the same files.
const (
	tokenCharsMin     = 16
	tokenCharsMax     = 1024
	tokenLinesMax     = 2 // the one in use, and the next one or the last one
	tokenFileBytesMax = 64 << 10
	tokenReadEvery    = 5 * time.Second // a change has to count within ten seconds
)

// tokenSource returns the token for a call, or "" for none.
type tokenSource func() string

func fixedToken(token string) (tokenSource, error) {
	token = strings.TrimSpace(token)
	if strings.ContainsFunc(token, func(r rune) bool { return r < ' ' && r != '\t' || r == 0x7f }) {
		return nil, errors.New("the token has several lines or a control character: give one line, or use WithTokenFile for a file")
	}
	return func() string { return token }, nil
}

type tokenFile struct {
	path   string
	logger *slog.Logger

	mu      sync.Mutex
	token   string
	readAt  time.Time
	content string // of the latest read, even if it was invalid
}

func openTokenFile(path string, logger *slog.Logger) (tokenSource, error) {
	content, err := readTokenFile(path)
	if err != nil {
		return nil, fmt.Errorf("cannot read the token file: %w", err)
	}
	token, err := firstToken(content)
	if err != nil {
		return nil, fmt.Errorf("invalid token file %s: %w", path, err)
	}
	file := &tokenFile{path: path, logger: logger, token: token, readAt: time.Now(), content: content}
	return file.current, nil
}

func (f *tokenFile) current() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	if time.Since(f.readAt) >= tokenReadEvery {
		f.readAt = time.Now()
		f.readAgain()
	}
	return f.token
}

// readAgain keeps the old token if the file is missing or invalid.
func (f *tokenFile) readAgain() {
	// A pipe gives its content once, and a second read would wait.
	if info, err := os.Stat(f.path); err != nil || !info.Mode().IsRegular() {
		return
	}
	content, err := readTokenFile(f.path)
	if err != nil || content == f.content {
		return
	}
	token, err := firstToken(content)
	if err != nil {
		f.logger.Warn("The changed token file is invalid, so the old token stays in use: correct the file", "file", f.path, "error", err)
	}
	f.content, f.token = content, cmp.Or(token, f.token)
}

// readTokenFile drops the byte order mark of UTF-8. Of a wrong file it reads only the beginning.
func readTokenFile(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, tokenFileBytesMax+1))
	if len(content) > tokenFileBytesMax {
		return "", fmt.Errorf("%s has more than %d bytes, so it is no file with a token", path, tokenFileBytesMax)
	}
	return strings.TrimPrefix(string(content), "\ufeff"), err
}

// firstToken checks all lines. Its errors never contain a token.
func firstToken(content string) (string, error) {
	if !utf8.ValidString(content) || strings.Contains(content, "\x00") {
		return "", errors.New("it is not text in UTF-8: save it as UTF-8, not as UTF-16")
	}
	var tokens []string
	for line := range strings.FieldsFuncSeq(content, func(r rune) bool { return r == '\r' || r == '\n' }) {
		if token := strings.TrimSpace(line); token != "" {
			tokens = append(tokens, token)
		}
	}
	if len(tokens) == 0 || len(tokens) > tokenLinesMax {
		return "", fmt.Errorf("there are %d tokens: write one or two, one a line", len(tokens))
	}
	for _, token := range tokens {
		if len(token) > tokenCharsMax || strings.ContainsFunc(token, func(r rune) bool { return r < '!' || r > '~' }) {
			return "", fmt.Errorf("a token has more than %d characters, or characters other than visible ASCII", tokenCharsMax)
		}
		if len(token) < tokenCharsMin {
			return "", fmt.Errorf("a token has only %d characters: use at least %d", len(token), tokenCharsMin)
		}
	}
	return tokens[0], nil
}
