"""Drives headless Chromium."""

import base64
import os
import shutil
from contextlib import suppress
from pathlib import Path

from selenium import webdriver
from selenium.common.exceptions import NoSuchElementException, StaleElementReferenceException, WebDriverException
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from servers import ROOT, eventually

AXE = Path(os.environ.get("AXE", ROOT / "target/tools/browser/node_modules/axe-core/axe.min.js"))


class Browser(webdriver.Chrome):
    def __init__(self, javascript=True):
        driver, binary = shutil.which("chromedriver"), shutil.which("chromium")
        assert driver and binary, "chromium and chromium-driver are required; run `make browser`"
        options = webdriver.ChromeOptions()
        options.binary_location = binary
        for flag in (
            "headless",
            "no-sandbox",
            "disable-gpu",
            "disable-dev-shm-usage",
            "hide-scrollbars",
            "no-proxy-server",
        ):
            options.add_argument(f"--{flag}")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        if not javascript:
            options.add_experimental_option("prefs", {"profile.managed_default_content_settings.javascript": 2})
        super().__init__(options, webdriver.ChromeService(driver))
        self.set_script_timeout(110)
        self.resize(1280, 800)

    def resize(self, width, height, scale=1):
        metrics = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def theme(self, name):
        self.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": name}]}
        )

    def find(self, selector):
        return self.find_element(By.CSS_SELECTOR, selector)

    def count(self, selector):
        return len(self.find_elements(By.CSS_SELECTOR, selector))

    def poll(self, script, *arguments):
        """Runs a script. Returns None if a navigation interrupted it."""
        try:
            return self.execute_script(script, *arguments)
        except WebDriverException:
            return None

    def text(self, selector="main"):
        return self.poll("return document.querySelector(arguments[0])?.innerText", selector) or ""

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map((element) => element.textContent)"
        return [" ".join(text.split()) for text in self.execute_script(script, selector)]

    def expect(self, selector, text, seconds=120):
        try:
            eventually(lambda: text in self.text(selector), f"{text!r} in {selector}", seconds)
        except AssertionError as error:
            raise AssertionError(f"{error}; the page shows:\n{self.text('body')}") from None

    def submit(self, selector, **fields):
        """Fills in fields, activates a button or link and waits for the next page."""
        for name, value in fields.items():
            self.find(f"#field-{name}").clear()
            self.find(f"#field-{name}").send_keys(value)
        self.execute_script("window.previous = true")

        def press():
            # A live update can add, replace or move the element. Unlike a click, a key press cannot miss it.
            with suppress(NoSuchElementException, StaleElementReferenceException):
                self.find(selector).send_keys(Keys.ENTER)
                return True

        eventually(press, selector)
        eventually(lambda: self.poll("return !window.previous && document.readyState == 'complete'"), "the next page")

    def sign_in(self, url, token):
        self.get("about:blank")
        self.execute_cdp_cmd("Network.clearBrowserCookies", {})
        self.get(url)
        self.submit("#sign-in", token=token)

    def errors(self):
        """Returns the CSP violations and script errors since the last call."""
        entries = self.execute("getLog", {"type": "browser"})["value"]
        return [entry["message"] for entry in entries if entry["level"] == "SEVERE" and entry["source"] != "network"]

    def accessibility_findings(self):
        """Returns the serious and critical axe-core findings in both themes."""
        self.execute_script(AXE.read_text())
        findings = []
        for theme, rules in ("dark", {"runOnly": ["color-contrast", "link-in-text-block"]}), ("light", {}):
            self.theme(theme)
            script = (
                "return axe.run({preload: false, resultTypes: ['violations'], ...arguments[0]}).then(r => r.violations)"
            )
            findings += [
                (theme, found["id"], found["nodes"][0]["html"], found["nodes"][0]["failureSummary"])
                for found in self.execute_script(script, rules)
                if found["impact"] in ("serious", "critical")
            ]
        return findings

    def save_page(self, path):
        clip = {**self.execute_cdp_cmd("Page.getLayoutMetrics", {})["cssContentSize"], "scale": 1}
        image = self.execute_cdp_cmd("Page.captureScreenshot", {"captureBeyondViewport": True, "clip": clip})
        Path(path).write_bytes(base64.b64decode(image["data"]))
