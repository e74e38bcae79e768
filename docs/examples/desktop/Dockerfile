FROM debian:trixie-slim

# The package e2b-desktop calls these programs by name, and waits for three processes of Xfce.
RUN apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
      xvfb xfce4-session xfwm4 xfdesktop4 dbus-x11 \
      xdotool scrot x11-utils x11-xserver-utils xdg-utils libgtk-3-bin procps net-tools \
      x11vnc novnc \
      chromium xterm fonts-dejavu-core ca-certificates \
 && rm -rf /var/lib/apt/lists/*
RUN ln -s /usr/share/novnc /opt/noVNC

# Chromium's own sandbox needs user namespaces, which Prism's sandbox forbids.
# --test-type hides the warning about that, which would be in each screenshot.
RUN echo 'CHROMIUM_FLAGS="$CHROMIUM_FLAGS --no-sandbox --test-type"' >/etc/chromium.d/sandbox \
 && echo 'CHROMIUM_FLAGS="$CHROMIUM_FLAGS --no-first-run --start-maximized --disable-gpu"' >/etc/chromium.d/desktop

# Pages and URLs open in Chromium.
RUN echo WebBrowser=chromium >/etc/xdg/xfce4/helpers.rc \
 && { echo '[Default Applications]'; printf '%s=chromium.desktop\n' text/html x-scheme-handler/http x-scheme-handler/https; } \
      >/etc/xdg/mimeapps.list

# desktop.open gives xdg-open 60 seconds. It must return at once, or the browser would be killed with it.
RUN printf '#!/bin/sh\nexec setsid --fork /usr/bin/xdg-open "$@" </dev/null >/dev/null 2>&1\n' >/usr/local/bin/xdg-open \
 && chmod +x /usr/local/bin/xdg-open
