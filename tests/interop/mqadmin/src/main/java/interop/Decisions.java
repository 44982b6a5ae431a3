package interop;

import com.alibaba.fastjson2.JSON;
import com.alibaba.fastjson2.JSONObject;
import io.netty.channel.ChannelHandlerContext;
import io.netty.channel.ChannelInboundHandlerAdapter;
import io.netty.channel.embedded.EmbeddedChannel;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.reflect.Field;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.AclSigner;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.auth.authentication.builder.DefaultAuthenticationContextBuilder;
import org.apache.rocketmq.auth.authentication.model.Subject;
import org.apache.rocketmq.auth.authentication.model.User;
import org.apache.rocketmq.auth.authorization.builder.DefaultAuthorizationContextBuilder;
import org.apache.rocketmq.auth.authorization.chain.AclAuthorizationHandler;
import org.apache.rocketmq.auth.authorization.context.DefaultAuthorizationContext;
import org.apache.rocketmq.auth.authorization.enums.Decision;
import org.apache.rocketmq.auth.authorization.enums.PolicyType;
import org.apache.rocketmq.auth.authorization.exception.AuthorizationException;
import org.apache.rocketmq.auth.authorization.model.Acl;
import org.apache.rocketmq.auth.authorization.model.Environment;
import org.apache.rocketmq.auth.authorization.model.Policy;
import org.apache.rocketmq.auth.authorization.model.PolicyEntry;
import org.apache.rocketmq.auth.authorization.model.Resource;
import org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider;
import org.apache.rocketmq.auth.config.AuthConfig;
import org.apache.rocketmq.common.action.Action;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RequestHeaderRegistry;
import org.apache.rocketmq.remoting.protocol.body.AclInfo;

/**
 * Apache's access control, unmodified: a question in JSON on each line of standard input, its
 * answer on a line of standard output. The argument is the cluster's name.
 */
public final class Decisions {
    private static final User USER = User.of("user");

    private final AuthConfig config = new AuthConfig();
    private final ChannelHandlerContext channel =
        new EmbeddedChannel(new ChannelInboundHandlerAdapter()).pipeline().firstContext();

    /** Holds the policies of the current question, in place of a database. */
    public static final class Store extends LocalAuthorizationMetadataProvider {
        static Acl current;

        @Override public void initialize(AuthConfig config, Supplier<?> service) { }

        @Override public CompletableFuture<Acl> getAcl(Subject subject) {
            return CompletableFuture.completedFuture(current);
        }
    }

    public static void main(String[] args) {
        RequestHeaderRegistry.getInstance().initialize();
        Decisions apache = new Decisions();
        apache.config.setClusterName(args[0]);
        apache.config.setAuthorizationMetadataProvider(Store.class.getName());
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8)).lines()
            .map(line -> apache.answer(JSON.parseObject(line)))
            .forEach(answer -> System.out.println("ANSWER " + JSON.toJSONString(answer)));
    }

    private Object answer(JSONObject question) {
        return switch (question.getString("ask")) {
            case "allows" -> allows(question);
            case "fields" -> fields(question.getIntValue("code"));
            case "needs" -> needs(request(question));
            case "signatures" -> signatures(request(question), question.getString("secret"));
            default -> throw new IllegalArgumentException(question.toString());
        };
    }

    private boolean allows(JSONObject question) {
        List<Policy> policies = new ArrayList<>();
        for (var policy : JSON.parseObject(question.getString("acl"), AclInfo.class).getPolicies()) {
            policies.add(Policy.of(
                PolicyType.getByName(policy.getPolicyType()),
                policy.getEntries().stream().map(Decisions::entry).collect(Collectors.toList())));
        }
        Store.current = Acl.of(USER, policies);
        var context = DefaultAuthorizationContext.of(
            USER, Resource.of(question.getString("resource")),
            actions(question.getList("actions", String.class)), question.getString("source"));
        try {
            new AclAuthorizationHandler(config).handle(context, null).join();
            return true;
        } catch (CompletionException error) {
            if (error.getCause() instanceof AuthorizationException) {
                return false;
            }
            throw error;
        }
    }

    /** The types of the fields that Apache's header class for this code declares, by name. */
    private static Map<String, String> fields(int code) {
        Map<String, String> types = new TreeMap<>();
        Class<?> header = RequestHeaderRegistry.getInstance().getRequestHeader(code);
        for (Field field : header == null ? new Field[0] : header.getDeclaredFields()) {
            types.put(field.getName(), field.getType().getSimpleName());
        }
        return types;
    }

    /** Pairs of a resource and the actions of which one suffices. */
    private List<Object> needs(RemotingCommand request) {
        List<Object> needs = new ArrayList<>();
        for (var need : new DefaultAuthorizationContextBuilder(config).build(channel, request)) {
            Object[] actions = need.getActions().stream().map(Action::getName).toArray();
            needs.add(List.of(need.getResource().getResourceKey(), actions));
        }
        return needs;
    }

    /** The signature that a client sends, and the one that a broker expects. */
    private List<String> signatures(RemotingCommand request, String secret) {
        var credentials = new SessionCredentials(request.getExtFields().get("AccessKey"), secret);
        new AclClientRPCHook(credentials).doBeforeRequest("", request);
        var received = new DefaultAuthenticationContextBuilder().build(channel, request);
        return List.of(received.getSignature(), AclSigner.calSignature(received.getContent(), secret));
    }

    private static RemotingCommand request(JSONObject question) {
        var request = RemotingCommand.createRequestCommand(question.getIntValue("code"), null);
        question.getJSONObject("fields").forEach((name, value) -> request.addExtField(name, (String) value));
        request.setBody(Base64.getDecoder().decode(question.getString("body")));
        return request;
    }

    private static PolicyEntry entry(AclInfo.PolicyEntryInfo entry) {
        return PolicyEntry.of(
            Resource.of(entry.getResource()), actions(entry.getActions()),
            Environment.of(entry.getSourceIps()), Decision.getByName(entry.getDecision()));
    }

    private static List<Action> actions(List<String> names) {
        return names.stream().map(Action::getByName).collect(Collectors.toList());
    }
}
