"""Drives Chromium as a user would, and saves screenshots."""

import base64
import os
import shutil
from pathlib import Path

from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.support.wait import WebDriverWait

PICTURES = Path(__file__).parents[3] / "build" / "console"
AUDIT = Path(__file__).with_name("audit.js").read_text()
LOOKS = [(360, "light"), (768, "light"), (1280, "dark"), (1280, "light")]
FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--hide-scrollbars",
)


def start_driver():
    browser, driver = shutil.which("chromium"), shutil.which("chromedriver")
    assert browser, "chromium is not on the PATH"
    assert driver, "chromedriver is not on the PATH"
    options = webdriver.ChromeOptions()
    options.binary_location = browser
    options.set_capability("goog:loggingPrefs", {"browser": "SEVERE"})
    for flag in (*FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])):
        options.add_argument(flag)
    return webdriver.Chrome(options, webdriver.ChromeService(driver))


class Tab:
    def __init__(self, driver, address):
        self.driver, self.address = driver, address
        self.evaluate = driver.execute_script
        self.allow_scripts(True)
        self._emulate(*LOOKS[-1])

    @property
    def text(self):
        return self.evaluate("return document.body.innerText")

    def allow_scripts(self, allowed):
        self.driver.execute_cdp_cmd("Emulation.setScriptExecutionDisabled", {"value": not allowed})

    def open(self, path, expected):
        """Reload the page until it contains the text, because an election may be in progress."""
        self.wait(lambda: self.driver.get(self.address + path) or expected in self.text)

    def wait(self, condition):
        waiting = WebDriverWait(self.driver, 60, 0.2, [WebDriverException])
        try:
            waiting.until(lambda _: condition())
        except WebDriverException:
            raise AssertionError(f"{self.driver.current_url} shows:\n{self.text}") from None

    def wait_text(self, expected):
        self.wait(lambda: expected in self.text)

    def click(self, label, expected):
        path = f"//*[self::a or self::button or self::label][contains(., '{label}')]"
        self.wait(lambda: self.driver.find_element("xpath", path).click() is None)
        self.wait_text(expected)

    def double_click(self, label, expected):
        """Press a button twice, the second time when the console has received the first request.

        The browser abandons the first request. A real second click races with its response, so the
        first request is made with `fetch` here.
        """
        button = self.driver.find_element("xpath", f"//main//button[contains(., '{label}')]")
        script = """
            const [button, done] = arguments;
            const body = new URLSearchParams(new FormData(button.form));
            fetch(button.form.action, {method: "POST", body}).then(() => done());
        """
        self.driver.execute_async_script(script, button)
        button.click()
        self.wait_text(expected)

    def paste(self, name, text):
        self.driver.find_element("name", name).click()
        self.driver.execute_cdp_cmd("Input.insertText", {"text": text})

    def sign_in(self, user, secret):
        self.driver.execute_cdp_cmd("Network.clearBrowserCookies", {})
        self.open("/sign-in", "Secret key")
        self.fill(user=user, secret=secret)
        self.click("Sign in", "Sign out")

    def fill(self, **fields):
        for name, value in fields.items():
            field = self.driver.find_element("name", name)
            field.clear()
            field.send_keys(value)

    def press(self, *keys):
        ActionChains(self.driver).send_keys(*keys).perform()

    @property
    def focused(self):
        return self.evaluate("const at = document.activeElement; return at.name || at.innerText")

    def tab_to(self, label):
        for _ in range(60):
            self.press(Keys.TAB)
            if self.focused == label:
                style = "return getComputedStyle(document.activeElement).outlineStyle"
                assert "solid" == self.evaluate(style)
                return
        raise AssertionError(f"the keyboard does not reach {label!r}")

    def inspect(self, name):
        """Audit the page and save a screenshot for each of `LOOKS`."""
        PICTURES.mkdir(parents=True, exist_ok=True)
        for width, scheme in LOOKS:
            self._emulate(width, scheme)
            self._emulate(width, scheme, self.evaluate("return document.body.offsetHeight"))
            picture = self.driver.execute_cdp_cmd("Page.captureScreenshot", {})["data"]
            (PICTURES / f"{name}-{width}-{scheme}.png").write_bytes(base64.b64decode(picture))
            assert [] == self.evaluate(AUDIT), (name, width, scheme)
        self._emulate(*LOOKS[-1])
        assert [] == [
            entry for entry in self.driver.get_log("browser") if entry["source"] != "network"
        ]

    def _emulate(self, width, scheme, height=800):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
