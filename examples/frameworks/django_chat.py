"""A chat on Django Channels, whose servers exchange its lines through the store.

Run ``pip install channels uvicorn wsproto``, set ``KVCTL_ENDPOINTS``, and start two servers in this
directory. Open both in a browser: a line that you enter in one tab appears in both.

    uvicorn django_chat:app --port 8001 &
    uvicorn django_chat:app --port 8002 &
"""

from channels.generic.websocket import AsyncWebsocketConsumer
from channels.routing import ProtocolTypeRouter
from channels.security.websocket import AllowedHostsOriginValidator
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

PAGE = """<!doctype html>
<input id="line" disabled><pre id="log"></pre>
<script>
  const socket = new WebSocket(`ws://${location.host}/`);
  socket.onopen = () => (line.disabled = false);
  socket.onmessage = ({ data }) => log.append(data, "\\n");
  line.onchange = () => { socket.send(line.value); line.value = ""; };
</script>"""


class Chat(AsyncWebsocketConsumer):
    groups = ("lobby",)

    async def receive(self, text_data):
        await self.channel_layer.group_send("lobby", {"type": "chat.line", "text": text_data})

    async def chat_line(self, event):
        await self.send(event["text"])


CHANNEL_LAYERS = {"default": {"BACKEND": "recipes.integrations.django.channels.ChannelLayer"}}
settings.configure(
    ALLOWED_HOSTS=["127.0.0.1"], ROOT_URLCONF=__name__, CHANNEL_LAYERS=CHANNEL_LAYERS
)
urlpatterns = [path("", lambda request: HttpResponse(PAGE))]
app = ProtocolTypeRouter(
    {"http": get_asgi_application(), "websocket": AllowedHostsOriginValidator(Chat.as_asgi())}
)
