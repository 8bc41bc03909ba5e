// Names that the Java library got by commit a80eeecd. This has to compile as it is.
package released.a80eeecd;

import java.nio.file.Path;
import java.util.Optional;
import java.util.function.Consumer;
import mandoline.Clerk;
import mandoline.Generation;
import mandoline.Ownership;
import mandoline.OwnershipFilter;
import mandoline.RemovedKeys;

final class Library {
    static void names(Ownership owner, Consumer<RemovedKeys> callback, RemovedKeys keys) {
        Clerk.Builder builder = Clerk.builder("kv").tokenFile(Path.of("token"));
        Optional<Generation> ofKey = owner.since("user-17");
        Optional<Generation> ofSliceKey = owner.sinceAt(17L);
        Optional<Generation> ofRequest = OwnershipFilter.since();
        owner.onRemoved(callback);
        boolean removed = keys.contains("user-17") || keys.containsAt(17L);
    }
}
