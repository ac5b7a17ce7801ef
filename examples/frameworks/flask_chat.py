"""A chat on Flask-SocketIO, whose servers exchange its lines through the store.

Run ``pip install flask-socketio``, set ``KVCTL_ENDPOINTS``, and start two servers in this
directory. Open both in a browser: a line that you enter in one tab appears in both.

    flask --app flask_chat run --port 8001 &
    flask --app flask_chat run --port 8002 &
"""

from flask import Flask
from flask_socketio import SocketIO, emit, join_room

from recipes.integrations.socketio import Manager

PAGE = """<!doctype html>
<input id="line" disabled><pre id="log"></pre>
<script src="https://cdn.socket.io/4.8.1/socket.io.min.js"></script>
<script>
  const socket = io();
  socket.on("connect", () => (line.disabled = false));
  socket.on("line", (text) => log.append(text, "\\n"));
  line.onchange = () => { socket.emit("line", line.value); line.value = ""; };
</script>"""

app = Flask(__name__)
socketio = SocketIO(app, async_mode="threading", client_manager=Manager())


@app.get("/")
def index():
    return PAGE


@socketio.on("connect")
def enter_lobby():
    join_room("lobby")


@socketio.on("line")
def share_line(text):
    emit("line", text, to="lobby")
