// The result of a look-up.
package mandoline;

/**
 * A server of a job.
 *
 * @param name its name, which stays the same after a restart
 * @param address its {@code HOST:PORT} for requests
 * @param session its registration, an unsigned number that changes with each restart
 */
public record Task(String name, String address, long session) {}
