// Limits the retries of requests that broke off to a fifth of all requests, so that they do not
// multiply an overload.

package mandoline

import "sync/atomic"

// A request adds one token.
const (
	retryTokens = 5
	tokensStart = 10 * retryTokens  // a client with few requests may retry too
	tokensMax   = 100 * retryTokens // a busy client cannot save up for a storm
)

// retryBudget is a token bucket. Its zero value holds tokensStart.
type retryBudget struct {
	gained atomic.Int32
}

func (b *retryBudget) deposit()       { b.add(1) }
func (b *retryBudget) withdraw() bool { return b.add(-retryTokens) }

func (b *retryBudget) add(tokens int32) bool {
	for {
		gained := b.gained.Load()
		if balance := tokensStart + gained + tokens; balance < 0 || balance > tokensMax {
			return false
		}
		if b.gained.CompareAndSwap(gained, gained+tokens) {
			return true
		}
	}
}
