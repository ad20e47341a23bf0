import java.util.Map;
import javax.security.auth.callback.Callback;
import javax.security.auth.callback.UnsupportedCallbackException;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerExtensionsValidatorCallback;
import org.apache.kafka.common.security.oauthbearer.internals.unsecured.OAuthBearerUnsecuredValidatorCallbackHandler;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** Plugins with which a broker imitates a managed service. */
public class Managed {
    /** A topic named `days-1-14-NAME` must keep records for 1 to 14 days, and cannot choose its segments. */
    public static class Topics implements CreateTopicPolicy {
        public void validate(RequestMetadata request) {
            String[] words = request.topic().split("-");
            if (!words[0].equals("days")) return;
            boolean demands = words[3].equals("isr"); // this policy demands a setting, and forbids none
            if (demands && !request.configs().containsKey("min.insync.replicas"))
                throw new PolicyViolationException("min.insync.replicas must be set");
            request.configs().forEach((name, value) -> {
                if (!demands && name.startsWith("segment.")) throw new PolicyViolationException(name + " is fixed");
                if (!name.equals("retention.ms")) return;
                double days = value.equals("-1") ? Double.POSITIVE_INFINITY : Long.parseLong(value) / 86_400_000.0;
                if (days < Double.parseDouble(words[1]) || days > Double.parseDouble(words[2]))
                    throw new PolicyViolationException("retention.ms is out of range");
            });
        }

        public void configure(Map<String, ?> settings) {}

        public void close() {}
    }

    /** A token counts only together with two extensions. */
    public static class SignIn extends OAuthBearerUnsecuredValidatorCallbackHandler {
        public void handle(Callback[] callbacks) throws UnsupportedCallbackException {
            super.handle(callbacks);
            if (callbacks[0] instanceof OAuthBearerExtensionsValidatorCallback check)
                Map.of("logicalCluster", "lkc-1", "identityPoolId", "pool-2").forEach((name, wanted) -> {
                    if (!wanted.equals(check.inputExtensions().map().get(name))) check.error(name, "unknown");
                });
        }
    }
}
