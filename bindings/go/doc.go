// Package mandoline finds the task that owns a key, in a job that Mandoline shards.
//
// A [Clerk] follows the job's assignment and looks keys up in memory. A caller gives the clerk to a
// [Transport], which sends each HTTP request to its key's owner. A server gives the clerk to an
// [Ownership], which refuses the keys of other tasks, says which keys have left, and reports load.
// The program `mandoline agent` registers and drains the server.
//
// All methods may be called from many goroutines at once.
package mandoline
