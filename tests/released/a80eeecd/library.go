// Names that the Go package got by commit a80eeecd. This has to compile as it is.
package main

import (
	"context"

	"mandoline"
)

var (
	_ func(string) mandoline.Option                      = mandoline.WithTokenFile
	_ func(context.Context) (mandoline.Generation, bool) = mandoline.SinceFromContext

	_ interface {
		Since(string) (mandoline.Generation, bool)
		SinceAt(mandoline.SliceKey) (mandoline.Generation, bool)
		OnRemoved(func(mandoline.RemovedKeys))
	} = (*mandoline.Ownership)(nil)

	_ interface {
		Contains(string) bool
		ContainsAt(mandoline.SliceKey) bool
	} = mandoline.RemovedKeys{}
)

func main() {}
