/** The client of Mandoline, an auto-sharder. Start with {@link mandoline.Clerk}. */
module mandoline {
    requires transitive java.net.http;
    requires transitive jdk.httpserver;

    exports mandoline;
}
