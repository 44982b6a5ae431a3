"""A substitute for the kubelet and the cluster's DNS, which runs one namespace's pods in sandboxes.

It follows each pod's command, environment, volumes, readiness probe, preStop hook and restart
policy, and reports the pod's status to the API server. Kubernetes' own controllers therefore drive
rolling updates and endpoints. It ignores images, resources, liveness probes and NetworkPolicies.
"""

import base64
import re
import socket
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from tests.kubernetes.control_plane import POLL_S
from tests.kubernetes.sandbox import NODE_ADDRESS, Identity, Sandbox, write_hosts

EXTERNAL_HOST = "mq.example.test"
"""This name resolves to the node, for pods and for clients outside the cluster."""

RESTART_DELAY_S = 1
REPORTED_LOG_LINES = 40
THREADS_MAX = 64  # Each pod has a thread.


class Kubelet:
    """Starts the pods that the scheduler has placed, and publishes their names."""

    def __init__(self, cluster, namespace, folder, also_resolves, families, assigned):
        self.cluster = cluster
        self.namespace = namespace
        self.also_resolves = also_resolves
        """The other namespaces whose names the pods can resolve."""
        self.families = families
        """The pods' address families, starting with the primary one."""
        self.assigned = assigned
        """The `Identity` that OpenShift gives to pods that specify no ids, or None."""
        self.folder = folder
        self.names = folder / "names"
        self.pods = {}
        """The newest `RunningPod` for each pod name."""
        self.history = []
        """The "ready" and "stopping" events of all pods in order, with the pod's name and the time.
        """
        self.closed = threading.Event()

    def run(self, threads):
        started = {}
        while not self.closed.wait(POLL_S):
            pods = self.cluster.items(self.namespace, "pods")
            self._publish_names(pods)
            for name, pod in pods.items():
                uid = pod["metadata"]["uid"]
                if uid not in started and pod["spec"].get("nodeName"):
                    self.pods[name] = RunningPod(self, pod)
                    started[uid] = threads.submit(self.pods[name].run)
                if uid in started and "deletionTimestamp" in pod["metadata"]:
                    self.pods[name].deleted.set()
            for future in started.values():
                if future.done():
                    future.result()

    def describe(self):
        """Return each pod's status and the end of its log, which explain a failed check."""
        lines = []
        for name, pod in self.cluster.items(self.namespace, "pods").items():
            lines.append(f"{self.namespace}/{name}: {pod['status']}")
            if (log := self.folder / f"{name}.log").exists():
                lines += log.read_text().splitlines()[-REPORTED_LOG_LINES:]
        return "\n".join(lines)

    def _publish_names(self, pods):
        addresses = {EXTERNAL_HOST: NODE_ADDRESS} | self._names_in(self.namespace, pods)
        for namespace in self.also_resolves:
            addresses |= self._names_in(namespace, self.cluster.items(namespace, "pods"))
        write_hosts(self.names, addresses)

    def _names_in(self, namespace, pods):
        addresses, domain = {}, f"{namespace}.svc"
        for name, service in self.cluster.items(namespace, "services").items():
            if service["spec"]["clusterIP"] != "None":
                addresses[f"{name}.{domain}"] = service["spec"]["clusterIP"]
                continue
            for pod_name, pod in pods.items():
                if pod["spec"].get("subdomain") == name and "podIP" in pod["status"]:
                    addresses[f"{pod_name}.{name}.{domain}"] = pod["status"]["podIP"]
        return addresses


class RunningPod:
    """A pod with one container. Its output is appended to `<name>.log` in the kubelet's folder."""

    def __init__(self, kubelet, pod):
        self.kubelet = kubelet
        self.name, self.uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        self.spec = pod["spec"]
        (self.container,) = self.spec["containers"]
        self.log = kubelet.folder / f"{self.name}.log"
        self.sandbox = Sandbox(
            kubelet.folder / self.uid,
            names=kubelet.names,
            families=kubelet.families,
            identity=self._identity(),
        )
        self.deleted = threading.Event()
        self.process = None
        self.restarts = 0
        if self.container.get("securityContext", {}).get("readOnlyRootFilesystem"):
            del self.sandbox.mounts["/tmp"]
        for source in self.container.get("envFrom", []):
            for name, value in self._data("secrets", source["secretRef"]).items():
                self.sandbox.environment[name] = value.decode()
        for variable in self.container.get("env", []):
            self.sandbox.environment[variable["name"]] = self._value_of(variable, pod)

    def run(self):
        self._report("Pending", ready=False)
        for container in self.spec.get("initContainers", []):
            self._mount_volumes(container)
            self.sandbox.run(*container["command"], *container["args"])
            for mount in container["volumeMounts"]:
                del self.sandbox.mounts[mount["mountPath"]]
        while not self._is_ending():
            exit_code = self._run_container()
            if self.spec["restartPolicy"] == "Never":
                self._report(
                    "Failed" if exit_code else "Succeeded", ready=False, exit_code=exit_code
                )
                break
            self._report("Running", ready=False)
            self.restarts += not self.deleted.wait(RESTART_DELAY_S)
        while not self._is_ending():
            self.deleted.wait(POLL_S)
        self.sandbox.close()
        if self.deleted.is_set():
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
            self._request("DELETE", f"pods/{self.name}", options)

    def _identity(self):
        context, default = self.spec["securityContext"], self.kubelet.assigned or Identity()
        user = context.get("runAsUser", default.user)
        group = Identity().group if user == Identity().user else 0  # The image has one user.
        return Identity(user, group, context.get("fsGroup", default.fs_group))

    def _is_ending(self):
        return self.deleted.is_set() or self.kubelet.closed.is_set()

    def _run_container(self):
        self._mount_volumes(self.container)
        variables = self.sandbox.environment
        arguments = [
            re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), argument)
            for argument in self.container.get("command", ["dledger"]) + self.container["args"]
        ]
        command = self.sandbox.command(*arguments)
        with (
            self.log.open("a") as log,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
        ):
            self.process = process
            try:
                self._report("Running", ready=False)
                self._probe_while_running()
                if self.deleted.is_set():
                    self._stop()
            finally:
                process.kill()
        return process.returncode

    def _probe_while_running(self):
        probe = self.container.get("readinessProbe")
        ready, failures, due = False, 0, time.monotonic()
        while self.process.poll() is None and not self._is_ending():
            if probe and time.monotonic() >= due:
                due = time.monotonic() + probe["periodSeconds"]
                failures = 0 if self._passes(probe) else failures + 1
                if not ready and not failures:
                    ready = True
                    self.kubelet.history.append((self.name, "ready", time.monotonic()))
                    self._report("Running", ready=True)
                elif ready and failures >= probe["failureThreshold"]:
                    ready = False
                    self._report("Running", ready=False)
            self.deleted.wait(POLL_S)

    def _passes(self, probe):
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        action = probe.get("httpGet") or probe["tcpSocket"]
        address = (self.sandbox.addresses[0], ports[action["port"]])
        try:
            if "tcpSocket" in probe:
                socket.create_connection(address, probe["timeoutSeconds"]).close()
                return True
            with closing(HTTPConnection(*address, timeout=probe["timeoutSeconds"])) as connection:
                connection.request("GET", action["path"])
                with connection.getresponse() as response:
                    return response.status == 200
        except OSError:
            return False

    def _stop(self):
        self.kubelet.history.append((self.name, "stopping", time.monotonic()))
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            self.sandbox.run(*hook["exec"]["command"])
        self.process.terminate()
        self.process.wait(self.spec["terminationGracePeriodSeconds"])

    def _mount_volumes(self, container):
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        for mount in container["volumeMounts"]:
            volume, path = volumes[mount["name"]], mount["mountPath"]
            if "configMap" in volume:
                self.sandbox.mount_files(path, self._data("configmaps", volume["configMap"]))
            elif "projected" in volume:
                (source,) = volume["projected"]["sources"]
                self.sandbox.mount_files(path, self._files_of_token(source["serviceAccountToken"]))
            elif "secret" in volume:
                self.sandbox.mount_files(path, self._files_of_secret(volume["secret"]))
            elif "emptyDir" in volume:
                self.sandbox.mount_writable(path, self.sandbox.folder / volume["name"])
            else:
                name = volume["persistentVolumeClaim"]["claimName"]
                bound = self._request("GET", f"persistentvolumeclaims/{name}")["spec"]["volumeName"]
                spec = self.kubelet.cluster.request("GET", f"persistentvolumes/{bound}")["spec"]
                self.sandbox.mount_writable(path, Path(spec["hostPath"]["path"]))

    def _files_of_secret(self, source):
        assert source["defaultMode"] & 0o040, "the sandbox mounts files that the group can read"
        data = self._data("secrets", source | {"name": source["secretName"]})
        items = source.get("items") or [{"key": key, "path": key} for key in data]
        return {item["path"]: data[item["key"]] for item in items}

    def _files_of_token(self, source):
        """Request a token for this pod. A real kubelet also makes it readable for `fsGroup`."""
        pod = {"apiVersion": "v1", "kind": "Pod", "name": self.name, "uid": self.uid}
        body = {"spec": {"audiences": [source["audience"]], "boundObjectRef": pod}}
        issued = self._request(
            "POST", f"serviceaccounts/{self.spec['serviceAccountName']}/token", body
        )
        return {source["path"]: issued["status"]["token"].encode()}

    def _data(self, resource, reference):
        """Return the contents of a Secret or a ConfigMap, as bytes by key."""
        found = self._request("GET", f"{resource}/{reference['name']}")
        if found is None and reference.get("optional"):
            return {}
        assert found, f"{self.name} cannot start without {resource}/{reference['name']}"
        decode = base64.b64decode if resource == "secrets" else str.encode
        return {key: decode(value) for key, value in found["data"].items()}

    def _value_of(self, variable, pod):
        if "value" in variable:
            return variable["value"]
        if reference := variable["valueFrom"].get("secretKeyRef"):
            return self._data("secrets", reference)[reference["key"]].decode()
        path = variable["valueFrom"]["fieldRef"]["fieldPath"]
        field, key = re.fullmatch(r"metadata\.(\w+)\['(.+)'\]", path).groups()
        return pod["metadata"][field][key]

    def _report(self, phase, *, ready, exit_code=None):
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now}
        status = {"phase": phase, "conditions": [condition]}
        status["podIP"] = self.sandbox.addresses[0]
        status["podIPs"] = [{"ip": address} for address in self.sandbox.addresses]
        if exit_code is not None:
            state = {"terminated": {"exitCode": exit_code}}
            status["containerStatuses"] = [{"name": self.container["name"], "state": state}]
        self._request("PATCH", f"pods/{self.name}/status", {"status": status})

    def _request(self, method, path, body=None):
        path = f"namespaces/{self.kubelet.namespace}/{path}"
        return self.kubelet.cluster.request(method, path, body)


@contextmanager
def open_kubelet(cluster, namespace, folder, also_resolves=(), families=("IPv4",), assigned=None):
    """Run the pods of a namespace, and kill them when the block ends."""
    kubelet = Kubelet(cluster, namespace, folder, also_resolves, families, assigned)
    with ThreadPoolExecutor(THREADS_MAX) as threads:
        running = threads.submit(kubelet.run, threads)
        try:
            yield kubelet
        except AssertionError as error:
            error.add_note(kubelet.describe())
            raise
        finally:
            kubelet.closed.set()
            running.result()
