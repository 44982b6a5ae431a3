from django.urls import path
from orders import views

urlpatterns = [path("orders/<int:cents>", views.place_order)]
