// The errors that a program can act on.

package mandoline

import "errors"

// Test for these errors with [errors.Is].
var (
	// ErrNoAssignment means that no source has sent the job's assignment yet.
	ErrNoAssignment = errors.New("no assignment is known yet")
	// ErrNoTask means that the assignment gives the key to no task.
	ErrNoTask = errors.New("no task has the key: check that the job has healthy tasks")
	// ErrUnknownJob means that a source does not know the job.
	ErrUnknownJob = errors.New("the job does not exist (`mandoline job apply` makes one)")
	// ErrDenied means that a source refused the token, or needs one.
	ErrDenied = errors.New("access denied (check the token)")
	// ErrTimeout means that no task accepted a request within [Transport.Timeout].
	ErrTimeout = errors.New("no task accepted the request in time")
	// ErrExclusive means that a server belongs to a job with `consistency: exclusive`.
	ErrExclusive = errors.New("a Go server cannot serve an exclusive job, since it holds no lease: " +
		"use the Rust or Python library, or a job with `consistency: affinity`")
	// ErrClosed means that the clerk was closed.
	ErrClosed = errors.New("the clerk is closed")
)
