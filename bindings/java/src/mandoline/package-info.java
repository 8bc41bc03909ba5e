/**
 * Finds the task that owns a key.
 *
 * <p>A {@link mandoline.Clerk} follows the assignment of a job. Callers send requests through a
 * {@link mandoline.RoutingClient}. Servers refuse the keys of other tasks with {@link
 * mandoline.Ownership}.
 *
 * <p>All types are thread-safe. Logs go to the {@link java.lang.System.Logger} named {@code mandoline}.
 */
package mandoline;
